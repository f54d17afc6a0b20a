"""The identities of the parties of a federation. Each has a private key and a self-signed certificate of its own."""

from __future__ import annotations

import datetime
import re
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from weft.comm.tls import PARTY_HOST, PARTY_NAME, PUBLIC_SUFFIX
from weft.errors import ConfigError

CREATE = "Create a key with `weft key --name NAME FILE`"


@dataclass(frozen=True)
class Party:
    """A site or a server. Its fingerprint identifies it, and its name is only a label."""

    path: Path
    certificate: x509.Certificate

    @classmethod
    def read(cls, path: Path) -> Party:
        """Read the certificate in a public or private key file. Raise ConfigError if there is none."""
        try:
            party = cls(path, x509.load_pem_x509_certificate(path.read_bytes()))
            names = party.certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
            is_valid = names.get_values_for_type(x509.DNSName) == [PARTY_HOST] and re.fullmatch(PARTY_NAME, party.name)
        except OSError as error:
            raise ConfigError(f"Cannot read the key file {str(path)!r}: {error.strerror}.") from error
        except (ValueError, IndexError, x509.ExtensionNotFound):
            is_valid = False
        if not is_valid:
            raise ConfigError(
                f"{str(path)!r} is not the key of a site or a server, or was not copied exactly. {CREATE}."
            )
        return party

    @property
    def name(self) -> str:
        return str(self.certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)[0].value)

    @property
    def fingerprint(self) -> str:
        return self.certificate.fingerprint(hashes.SHA256()).hex()

    @property
    def pem(self) -> bytes:
        return self.certificate.public_bytes(serialization.Encoding.PEM)

    @property
    def public_key(self) -> ec.EllipticCurvePublicKey:
        key = self.certificate.public_key()
        assert isinstance(key, ec.EllipticCurvePublicKey)
        return key

    @property
    def why_invalid(self) -> str:
        """A sentence on why the certificate is not valid now, or "" if it is."""
        begin = self.certificate.not_valid_before_utc
        end = self.certificate.not_valid_after_utc
        if begin <= (now := datetime.datetime.now(datetime.UTC)) <= end:
            return ""
        why = f"expired on {end:%Y-%m-%d}" if now > end else f"is not valid before {begin:%Y-%m-%d} (check the clock)"
        return (
            f"The certificate of {self.name} in {str(self.path)!r} {why}. {CREATE}, and share its {PUBLIC_SUFFIX} file."
        )


@dataclass(frozen=True)
class Identity:
    """A party together with its private key."""

    party: Party
    key: ec.EllipticCurvePrivateKey

    @classmethod
    def read(cls, path: Path) -> Identity:
        """Read a private key file. Raise ConfigError if it is not one, or if its certificate has expired."""
        party = Party.read(path)
        try:
            key = serialization.load_pem_private_key(path.read_bytes(), None)
        except (ValueError, TypeError, UnsupportedAlgorithm):
            key = None
        if not isinstance(key, ec.EllipticCurvePrivateKey) or key.public_key() != party.public_key:
            raise ConfigError(
                f"{str(path)!r} does not contain the private key of {party.name}. Use the file without {PUBLIC_SUFFIX}."
            )
        if party.why_invalid:
            raise ConfigError(party.why_invalid)
        return cls(party, key)

    @property
    def key_pem(self) -> bytes:
        private = serialization.PrivateFormat.PKCS8
        return self.key.private_bytes(serialization.Encoding.PEM, private, serialization.NoEncryption())


def read_roster(folder: Path, server: Party) -> dict[str, Party]:
    """Return the sites whose public key files are in ``folder``, sorted by name. The ``server`` is left out."""
    if not folder.is_dir():
        raise ConfigError(
            f"The roster {str(folder)!r} is not a folder. Create it, and copy each site's .pub file to it."
        )
    roster: dict[str, Party] = {}
    for path in sorted(each for each in folder.glob("[!.]*") if PUBLIC_SUFFIX in each.name.lower()):
        party = Party.read(path)
        if party.fingerprint == server.fingerprint:
            continue
        if (other := roster.setdefault(party.name, party)).fingerprint != party.fingerprint:
            raise ConfigError(
                f"{str(other.path)!r} and {str(path)!r} are different keys with the same name, {party.name}. Remove "
                "the one that is not in use."
            )
    if not roster:
        raise ConfigError(f"The roster {str(folder)!r} has no site. Copy each site's {PUBLIC_SUFFIX} file to it.")
    return dict(sorted(roster.items()))
