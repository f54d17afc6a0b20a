"""The command ``weft``, also as ``python -m weft``; so torchrun can start it: ``torchrun ... -m weft run digits``."""

import sys

from weft import ConfigError, _require_linux


def main() -> None:
    try:
        _require_linux()
        from weft import cli
    except ConfigError as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(error.code)
    except KeyboardInterrupt:  # nothing has begun yet
        sys.exit(130)
    cli.main()


if __name__ == "__main__":
    main()
