"""Addresses of the form HOST:PORT, as flags and CLUSTER JOIN give them. Nothing is looked up."""

from __future__ import annotations

import re
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

_PORT: Final = re.compile(r"0*[1-9][0-9]{0,4}")
_PORT_MAX: Final = 65_535
# Container platforms allow underscores, which DNS does not.
_HOST_NAME: Final = re.compile(r"[\w-]+(\.[\w-]+)*\.?", re.ASCII)
_HOST_NAME_LENGTH_MAX: Final = 254


def split_address(address: str) -> tuple[str, int]:
    """Return the host, without brackets, and the port; raises `ValueError` with the reason."""
    host, port = host_of(address), address.rpartition(":")[2]
    if not host:
        raise ValueError("host or port is missing")
    if not _PORT.fullmatch(port) or int(port) > _PORT_MAX:
        raise ValueError(f"the port is not a number from 1 to {_PORT_MAX}")
    if parse_ip(host) is None and not _is_host_name(host):
        raise ValueError("the host is neither an IP address nor a valid name")
    return host, int(port)


def host_of(address: str) -> str:
    """Return the host of an address, which need not be valid."""
    return address.rpartition(":")[0].removeprefix("[").removesuffix("]")


def parse_ip(host: str) -> IPv4Address | IPv6Address | None:
    """Return the IP address that a host is, None for a name."""
    try:
        return ip_address(host)
    except ValueError:
        return None


def is_loopback(host: str) -> bool:
    """Return whether a host is `localhost` or a loopback address."""
    ip = parse_ip(host)
    return host.lower() == "localhost" if ip is None else ip.is_loopback


def is_wildcard(host: str) -> bool:
    """Return whether a host stands for all interfaces."""
    ip = parse_ip(host)
    return ip is not None and ip.is_unspecified


def is_local(address: str) -> bool:
    """Return whether an address leads every machine that dials it to itself."""
    host = host_of(address)
    return is_loopback(host) or is_wildcard(host)


def may_reach(address: str, bound: str) -> bool:
    """Return whether connections to `address` can arrive at a listener, unless they are forwarded.

    `bound` has the listener's IP address. A host name may stand for any address but a loopback one.
    """
    host, own = host_of(address), parse_ip(host_of(bound))
    ip = parse_ip(host)
    if own is None or address.rpartition(":")[2].lstrip("0") != bound.rpartition(":")[2]:
        return False
    if own.is_unspecified:
        # `::` includes IPv4.
        return ip is None or ip.version <= own.version
    return is_loopback(host) == own.is_loopback if ip is None else ip == own


def _is_host_name(host: str) -> bool:
    try:
        name = host.encode("idna").decode()
    except UnicodeError:
        return False
    return len(name) <= _HOST_NAME_LENGTH_MAX and _HOST_NAME.fullmatch(name) is not None
