"""The probe: a write that touches no key, and prepares the database for those that do.

A connection commits one before its first write, and again when a pooler leads it to another start
of PostgreSQL. Each sweep includes one. All probes lock row 1 of `vaylix_care`.

- A commit that waits for a synchronous standby is invisible, and keeps its locks and its backend.
  A timeout closes its connection, so the next write needs a probe. One probe then waits for the
  standby, and all others wait for its lock. That bounds the number of waiting commits.
- A restart shows the commits that were waiting. A later commit waits for them, too. So no
  connection is used before a probe has committed since the start, which row 2 records.
- A promoted standby may lack the last values of the sequence. Its start differs from the recorded
  one, and the first probe after each start raises the sequence beyond the clock.
"""

from __future__ import annotations

from typing import Final

from vaylix_postgres._connection import Statement
from vaylix_postgres._postgres.revisions import FOLLOW_CLOCK, NOW, PASS_CLOCK

_HAS_STANDBYS: Final = b"current_setting('synchronous_standby_names', true) <> ''"
# The crash of a backend restarts all but the postmaster, and resets the statistics. The number is
# negative, so that it cannot be mistaken for a time of maintenance.
START: Final = (
    b"""
-(extract(epoch FROM greatest(pg_postmaster_start_time(),
    CASE WHEN %b THEN pg_stat_get_bgwriter_stat_reset_time() END)) * 1000000)::bigint"""
    % _HAS_STANDBYS
)
RECORDED_START: Final = b"coalesce((SELECT tended_at_ms FROM vaylix_care WHERE id = 2), 0)"
_RECORD: Final = b"""
INSERT INTO vaylix_care AS care VALUES (%d, %b)
ON CONFLICT (id) DO UPDATE SET tended_at_ms = excluded.tended_at_ms"""
_RECORD_START: Final = _RECORD % (2, START) + b" WHERE care.tended_at_ms <> excluded.tended_at_ms"
# Unused tables have no earlier commits or revisions. They stay empty until the first probe, so that
# a dump or a subscription can fill them.
_IS_USED: Final = b"EXISTS (SELECT FROM vaylix_care WHERE id = 1)"
_RECORD_FIRST_START: Final = (
    b"INSERT INTO vaylix_care SELECT 2, %b WHERE NOT %b ON CONFLICT DO NOTHING" % (START, _IS_USED)
)

# The last result is for `Connection.probed_start`.
PROBE: Final = (
    # A scan of the sequence looks so costly under `enable_seqscan = off` that it would be compiled.
    Statement(b"SET LOCAL jit = off"),
    Statement(_RECORD_FIRST_START),
    Statement(_RECORD % (1, NOW)),
    # These two need the lock of that row.
    Statement(b"SELECT " + FOLLOW_CLOCK),
    Statement(b"WITH new AS (%b RETURNING id) SELECT %b, new" % (_RECORD_START, PASS_CLOCK)),
    Statement(b"SELECT pg_postmaster_start_time()"),
)
# Returns a row if the standby may lack visible commits.
NEEDS_PROBE: Final = Statement(
    b"""
SELECT WHERE %b AND %b
    AND NOT EXISTS (SELECT FROM vaylix_care WHERE id = 2 AND tended_at_ms = %b)"""
    % (_HAS_STANDBYS, _IS_USED, START)
)
