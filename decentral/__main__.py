"""Entry point of ``python -m decentral``."""

import sys

from decentral.cli.main import main

if __name__ == "__main__":
    sys.exit(main())
