"""The connection string: its validation, and the defaults that differ from libpq's."""

from __future__ import annotations

import os
import re
from typing import TYPE_CHECKING

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

if TYPE_CHECKING:
    from collections.abc import Mapping


def conninfo_of(url: str) -> str:
    """Return a URL or a libpq keyword string with the defaults; ValueError for anything else."""
    try:
        given = conninfo_to_dict(url)
    except psycopg.Error:
        # Its message repeats parts of the text, which can be the password.
        raise ValueError("expected postgresql://USER:PASSWORD@HOST:PORT/DATABASE") from None
    # Errors name host and port, and libpq parses part of an unescaped password as those.
    host, port = str(given.get("host", "")), str(given.get("port", ""))
    if re.match("[^/]*[^/,]@", host) or re.search("[^0-9, ]", port):
        raise ValueError("no valid host and port; in a password write @ as %40 and / as %2F")

    # An unresponsive host must leave time for the next one. libpq's minimum is two seconds.
    defaults = {"connect_timeout": given.get("connect_timeout", 2)}
    # A default here would override the choice of a service file.
    if not setting_of(given, "target_session_attrs") + setting_of(given, "service"):
        # A read-only primary still serves reads. Among several hosts it may have been replaced,
        # and its data be stale.
        has_several = "," in setting_of(given, "host") + setting_of(given, "hostaddr")
        defaults["target_session_attrs"] = "read-write" if has_several else "primary"
    return make_conninfo(url, **defaults)


def with_credentials_of(url: str, conninfo: str) -> str | None:
    """Return `conninfo` with the user and password of a URL, if they differ.

    None also for a URL of another database, so that the pool never leads to two.
    """
    try:
        old, new = conninfo_to_dict(conninfo), conninfo_to_dict(url)
    except psycopg.Error:
        return None
    credentials = {name: new.get(name) for name in ("user", "password")}
    if _place_of(old) != _place_of(new) or all(old.get(n) == v for n, v in credentials.items()):
        return None
    return make_conninfo("", **(old | credentials))


def _place_of(given: Mapping[str, object]) -> list[object]:
    # By default, the database has the name of the user.
    database = given.get("dbname") or os.environ.get("PGDATABASE") or given.get("user")
    return [database, *map(given.get, ("host", "hostaddr", "port", "service"))]


def setting_of(given: Mapping[str, object], name: str) -> str:
    """Return a parameter, else its variable, for those that are named like PGHOSTADDR."""
    return str(given.get(name) or os.environ.get("PG" + name.replace("_", "").upper(), ""))
