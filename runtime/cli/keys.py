"""``offbeat keys``: creates, shows and authorises the CURVE keys of a run's nodes."""

from pathlib import Path
from typing import Annotated

import typer

from offbeat.runtime.cli.options import Folder, Name
from offbeat.runtime.network.transport import keys

keyring = typer.Typer(
    help="Create and authorise the keys of a networked run.", no_args_is_help=True
)


@keyring.command("new")
def new(name: Name, folder: Folder = Path("keys")) -> None:
    """Create a key pair. The server's name is "server"."""
    path = keys.new(folder, name)
    typer.echo(f"{path}: {keys.show(folder, name)}")


@keyring.command("show")
def show(name: Name, folder: Folder = Path("keys")) -> None:
    """Print a public key."""
    typer.echo(keys.show(folder, name))


@keyring.command("authorize", context_settings={"ignore_unknown_options": True})  # keys of "-..."
def authorize(
    name: Name,
    key: Annotated[str, typer.Argument(help="Its public key, as offbeat keys show prints it.")],
    folder: Folder = Path("keys"),
) -> None:
    """Authorise a node's public key. To revoke it, remove its file."""
    typer.echo(f"{keys.authorize(folder, name, key)}: {name} may take part")
