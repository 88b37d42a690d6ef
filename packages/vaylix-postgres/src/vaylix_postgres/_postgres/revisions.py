"""Revisions: one sequence, from which servers and a trigger take them.

A server takes revisions before it applies a batch, so that replies and ONCE records name those that
are stored. Rows of any other writer get theirs from the trigger.

A sequence does not follow the order of commits, but for one key it does here. Every server locks
the key first, also an absent one, and takes revisions after that. Of two such transactions that
overlap, one waits or is aborted. This needs a sequence that no session caches.
"""

from __future__ import annotations

from typing import Final

NOW: Final = b"(extract(epoch FROM clock_timestamp()) * 1000)::bigint"

# The trigger would give a new revision to a row that is only locked.
DISABLE_TRIGGER: Final = b"SET LOCAL vaylix.assigns_revisions = on"
# One of the next two follows the locks, and reads the clock and the start time of the database.
_TIMES: Final = b"SELECT %b, pg_postmaster_start_time(), " % NOW
ENABLE_TRIGGER: Final = _TIMES + b"set_config('vaylix.assigns_revisions', 'off', true)"
RESERVE: Final = (
    _TIMES + b"ARRAY(SELECT nextval('vaylix_revisions') FROM generate_series(1, $1::bigint))"
)

# Returns a row if sessions cache revisions.
FIND_CACHE: Final = (
    b"SELECT FROM pg_sequence WHERE seqrelid = 'vaylix_revisions'::regclass AND seqcache > 1"
)

WRITERS: Final = b"""
SELECT DISTINCT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
FROM pg_class, aclexplode(coalesce(relacl, acldefault('r', relowner)))
WHERE oid = '{table}'::regclass AND privilege_type IN ('INSERT', 'UPDATE')"""

# The time is a floor, so that revisions also grow when the database goes back to a backup. `setval`
# could lower the sequence, so one session at a time runs this, and it leaves a margin of a million:
# writers cannot take as many between the comparison and the call.
FOLLOW_CLOCK: Final = (
    b"""
setval('vaylix_revisions', floor) FROM vaylix_revisions, (SELECT %b * 1024 AS floor) AS clock
WHERE last_value < floor - 1024000"""
    % NOW
)
# Leaves that margin above the clock, also if the sequence lags by less.
PASS_CLOCK: Final = (
    b"setval('vaylix_revisions', greatest(last_value, %b * 1024) + 1024000) FROM vaylix_revisions"
    % NOW
)
# Passes the parameter and the clock by that margin. Unlike PASS_CLOCK, repeating it adds no lead.
PASS_FLOOR: Final = (
    b"""
SELECT setval('vaylix_revisions', floor + 1024000)
FROM vaylix_revisions, greatest($1::bigint, %b * 1024) AS floor WHERE last_value < floor"""
    % NOW
)

# The trigger is created last.
IS_MIGRATED: Final = b"""
EXISTS (SELECT FROM pg_trigger
        WHERE tgrelid = to_regclass('{table}') AND tgname = 'vaylix_revision')"""

# Other writers do not say what they did. A live row that differs only in its expiry counts as
# renewed. An expired one does not: a new value starts at version 1 again, and may be an equal one.
# An inserted row with a valid kind comes from a dump, and keeps that kind under its new revision.
_FUNCTION: Final = (
    b"""
CREATE OR REPLACE FUNCTION vaylix_assign_revision() RETURNS trigger LANGUAGE plpgsql AS $function$
DECLARE
    given bigint := NEW.revision;
BEGIN
    IF TG_OP = 'UPDATE' AND NEW.expires_at_ms <> OLD.expires_at_ms AND NEW.version = OLD.version
        AND OLD.expires_at_ms NOT BETWEEN 1 AND %b AND NEW.key = OLD.key AND NEW.value = OLD.value
    THEN
        NEW.revision := OLD.revision;
    ELSE
        NEW.revision := nextval(format('%%I.vaylix_revisions', TG_TABLE_SCHEMA)::regclass);
    END IF;
    IF TG_OP = 'INSERT' AND given <> 1 THEN
        BEGIN
            NEW.kind_revision := CASE NEW.kind_revision WHEN given THEN NEW.revision END;
        EXCEPTION WHEN undefined_column THEN NULL;
        END;
    END IF;
    RETURN NEW;
END $function$"""
    % NOW
)

USE_SCHEMA_OF_TABLE: Final = b"""
set_config('search_path', relnamespace::regnamespace::text, true)
FROM pg_class WHERE oid = '{table}'::regclass"""

# Without `pg_proc`, which some administrators hide.
KIND_IN_TRIGGER: Final = b"strpos(pg_get_functiondef(tgfoid), 'kind_revision')"
TRIGGER_KEEPS_KINDS: Final = (
    b"""
NOT EXISTS (SELECT FROM pg_trigger
            WHERE tgrelid = to_regclass('{table}') AND tgname = 'vaylix_revision'
                AND %b = 0)"""
    % KIND_IN_TRIGGER
)
REPLACE_FUNCTION: Final = b"DO $$ BEGIN PERFORM %b; %b; END $$" % (USE_SCHEMA_OF_TABLE, _FUNCTION)

# One statement, so that the exclusive lock is never held while the database waits for this server.
MIGRATE: Final = b"""
DO $$
DECLARE
    writer text;
BEGIN
    -- This lock delays no reader or writer. It excludes other migrations, and after a second of
    -- waiting it interrupts an autovacuum. YugabyteDB lacks it.
    SET LOCAL lock_timeout = '2s';
    BEGIN
        LOCK TABLE {table} IN SHARE UPDATE EXCLUSIVE MODE;
    EXCEPTION WHEN feature_not_supported THEN NULL;
    END;
    IF %(is_migrated)b THEN
        RETURN;
    END IF;
    PERFORM %(use_schema)b;

    -- The table does not own it, so that neither TRUNCATE nor DROP TABLE resets it.
    CREATE SEQUENCE IF NOT EXISTS vaylix_revisions MINVALUE 2 CACHE 1;
    PERFORM %(follow_clock)b;
    FOR writer IN %(writers)b LOOP
        EXECUTE 'GRANT SELECT, UPDATE ON SEQUENCE vaylix_revisions TO ' || writer;
    END LOOP;
    %(function)b;

    -- Everyone queues behind a request for the exclusive lock. A constant default rewrites no row.
    SET LOCAL lock_timeout = '200ms';
    ALTER TABLE {table} ADD COLUMN IF NOT EXISTS revision bigint NOT NULL DEFAULT 1;
    CREATE TRIGGER vaylix_revision BEFORE INSERT OR UPDATE ON {table} FOR EACH ROW
        WHEN (current_setting('vaylix.assigns_revisions', true) IS DISTINCT FROM 'on')
        EXECUTE FUNCTION vaylix_assign_revision();
END $$""" % {
    b"is_migrated": IS_MIGRATED,
    b"follow_clock": FOLLOW_CLOCK,
    b"function": _FUNCTION,
    b"use_schema": USE_SCHEMA_OF_TABLE,
    b"writers": WRITERS,
}
