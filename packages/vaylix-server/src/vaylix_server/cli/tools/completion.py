"""`vaylix completion`: shell completion of flags and commands."""

from __future__ import annotations

import click
from click.shell_completion import get_completion_class

from vaylix_server.cli.tools._common import emit


@click.command(epilog='In ~/.bashrc: eval "$(vaylix completion bash)"')
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion(ctx: click.Context, shell: str) -> None:
    """Print a shell completion script."""
    script = get_completion_class(shell)
    assert script is not None
    source = script(ctx.find_root().command, {}, "vaylix", "_VAYLIX_COMPLETE").source()
    emit(*source.split("\n"))
