"""``python -m offbeat``: the same as the ``offbeat`` command."""

from offbeat.runtime.cli.start import main

if __name__ == "__main__":
    main()
