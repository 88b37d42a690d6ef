"""The options of wire protocols: the settings that they declare, and the limits of their ports."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from vaylix_server.settings import Choice, flag_of
from vaylix_server.settings.limits import PORT_LIMIT_KINDS, ignored_limits

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

    from vaylix_server.settings import Settings
    from vaylix_server.settings.kinds import Number
    from vaylix_server.wire_protocols import WireProtocol


class ProtocolOption(NamedTuple):
    """What a flag `--PROTOCOL-NAME` accepts, and what its help says."""

    kind: Choice | Number
    default: object
    help: str


def option_name(protocol: WireProtocol, name: str) -> str:
    """Return the flag of a setting or a limit of a protocol, without the leading `--`."""
    return f"{protocol.name}-{name}".lower().replace("_", "-")


def declared_options(protocols: Collection[WireProtocol]) -> dict[str, ProtocolOption]:
    """Return all options by `option_name`."""
    options = {}
    for protocol in protocols:
        for each in protocol.settings:
            option = ProtocolOption(Choice(each.choices), each.default, each.help)
            options[option_name(protocol, each.name)] = option
    for protocol in protocols:
        for limit, name in _limit_options(protocol).items():
            text = f"Overrides {flag_of(limit)} on the ports of `{protocol.name}`."
            default = protocol.default_limits[limit]
            options[name] = ProtocolOption(PORT_LIMIT_KINDS[limit], default, text)
    return options


def port_settings(
    protocol: WireProtocol, settings: Settings, given: Mapping[str, object]
) -> Settings:
    """Return the settings with the limits of a protocol's ports; `given` is by `option_name`."""
    own = {
        limit: value
        for limit, name in _limit_options(protocol).items()
        if isinstance(value := given.get(name), int)
    }
    return settings.with_defaults(protocol.default_limits, own)


def ignored_limit_warnings(
    protocol: WireProtocol, settings: Settings, given: Mapping[str, object]
) -> Iterator[str]:
    """Yield a warning for each limit that the operator has set and a protocol's ports exceed."""
    names = _limit_options(protocol)
    for limit in ignored_limits(settings, protocol.default_limits):
        if limit in names and names[limit] not in given:
            yield (
                f"{flag_of(limit)} {getattr(settings, limit)} does not hold on the port of "
                f"{protocol.name}, which allows {protocol.default_limits[limit]}; "
                f"set --{names[limit]} to choose the limit of that port"
            )


def unserved_option_warnings(
    protocol: WireProtocol, given: Mapping[str, object], *, is_standalone: bool
) -> Iterator[str]:
    """Yield a warning for each changed option of a protocol that has no port here."""
    # A leader applies the limits to the requests that other nodes forward from their ports.
    used = () if is_standalone else _limit_options(protocol).values()
    for name, option in declared_options([protocol]).items():
        if name not in used and given.get(name, option.default) != option.default:
            yield f"--{name} has no effect: its port is off; set --listen {protocol.name}=HOST:PORT"


def _limit_options(protocol: WireProtocol) -> dict[str, str]:
    """Return the option of each limit. A setting of the protocol keeps its name."""
    taken = {option_name(protocol, each.name) for each in protocol.settings}
    names = {limit: option_name(protocol, limit) for limit in protocol.default_limits}
    return {limit: name for limit, name in names.items() if name not in taken}
