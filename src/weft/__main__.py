"""The ``weft`` command. ``python -m weft`` lets torchrun start it: ``torchrun ... -m weft run digits``."""

import sys

from weft import ConfigError, _require_linux


def main() -> None:
    try:
        _require_linux()
        if sys.argv[1:2] == ["run"]:
            from weft.clusters import PRELOAD
            from weft.clusters.early_start import start_early

            start_early(sys.argv[2:], PRELOAD)
        from weft import cli
    except ConfigError as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(error.code)
    except KeyboardInterrupt:  # interrupted during imports, so there is nothing to clean up
        sys.exit(130)
    cli.main()


if __name__ == "__main__":
    main()
