"""Parsing of ``--hosts``."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from weft.clusters.host_list import MAX_FILE_BYTES, format_hosts, parse_env, parse_hosts
from weft.errors import ConfigError, WeftError


@pytest.mark.parametrize(
    ("hosts", "workers", "expected"),
    [
        ("a,b:4", None, "a:1,b:4"),
        (" me@a.org , 10.0.0.2:0,", None, "me@a.org:1,10.0.0.2:0"),
        (["a:2", "b"], None, "a:2,b:1"),
        ("a,b:1,c", 6, "a:3,b:1,c:2"),
        ("a:2,b:0", 2, "a:2,b:0"),
    ],
)
def test_valid_lists(hosts, workers, expected):
    assert format_hosts(parse_hosts(hosts, workers)) == expected


@pytest.mark.parametrize(
    ("hosts", "workers", "message"),
    [
        *[(name, None, "is invalid") for name in ["-v", "a;b", "$(a)", "`a`", "a b", "a|b", "é", "a:", "a:-1", "::1"]],
        ("a,A:2", None, "A is listed twice"),
        (",", None, "no host with a worker"),
        ("a:0", None, "no host with a worker"),
        ("a,b:2", 2, "asks for at least 3"),
        ("a:1,b:2", 4, "asks for 3"),
        ("@missing.txt", None, "Cannot read the list of hosts 'missing.txt'"),
    ],
)
def test_invalid_lists(hosts, workers, message):
    with pytest.raises(ConfigError, match=message):
        parse_hosts(hosts, workers)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
def test_a_file_may_have_comments_and_the_slots_of_mpi(tmp_path, encoding):
    (path := tmp_path / "hosts").write_bytes("a slots=2\r\n\r\n# b, Köln\r\nd:0  # servers\r\ne".encode(encoding))
    assert parse_hosts(f"@{path}") == {"a": 2, "d": 0, "e": 1}


def test_a_huge_file_is_rejected(tmp_path):
    (path := tmp_path / "hosts").write_bytes(b"\n" * (MAX_FILE_BYTES + 1))
    with pytest.raises(ConfigError, match="larger than 1 MB"):
        parse_hosts(f"@{path}")


@given(st.text("ab1-_.@:, ;$\n\0é", max_size=8).filter(lambda text: text[:1] != "@"), st.none() | st.integers(1, 9))
def test_any_text_is_rejected_or_gives_safe_names_that_round_trip(text, workers):
    try:
        hosts = parse_hosts(text, workers)
    except ConfigError:
        return
    assert all(name[0] != "-" and set(name) <= set("ab1-_.@") for name in hosts)
    assert workers in (None, sum(hosts.values()))
    assert parse_hosts(format_hosts(hosts), workers) == hosts


@pytest.mark.parametrize(
    ("env", "hosts", "message"),
    [("PATH", "", "Add --hosts"), (["PATH", "NOT_SET"], "a", "forward NOT_SET,"), ("PATH=value", "a", "forward PATH,")],
)
def test_invalid_variables_are_rejected(env, hosts, message):
    with pytest.raises(WeftError, match=message):
        parse_env(env, hosts)
