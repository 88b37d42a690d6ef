"""Gives the new tables of a conversion the protection of the table of the entries."""

from __future__ import annotations

from typing import Final

# A policy that uses a column fits no other table, and the value changes its form. A policy that
# applies to this role could hide rows from the copy.
REQUIRE_COPYABLE: Final = b"""
DO $$ BEGIN
    IF NOT relrowsecurity FROM pg_class WHERE oid = '{table}'::regclass THEN
        RETURN;
    ELSIF row_security_active('{table}') THEN
        RAISE 'row level security of {table} applies to this role; use one that bypasses it';
    ELSIF EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_policy'::regclass
                  AND refobjid = '{table}'::regclass AND refobjsubid > 0) THEN
        RAISE 'a policy of {table} uses a column; drop it, and create it on the new table';
    END IF;
END $$"""
# The first loop removes what default privileges have granted. Without `{to_all}`, only the roles
# that had those get the grants of the entries.
COPY: Final = b"""
DO $$
DECLARE
    source pg_class := pg_class FROM pg_class WHERE oid = '{table}'::regclass;
    defaults oid[] := ARRAY(
        SELECT grantee FROM pg_class, aclexplode(relacl) WHERE oid = '{target}'::regclass);
    item record;
BEGIN
    EXECUTE 'ALTER TABLE {target} OWNER TO ' || source.relowner::regrole;
    FOR item IN SELECT DISTINCT grantee FROM pg_class, aclexplode(relacl)
        WHERE oid = '{target}'::regclass AND grantee <> relowner LOOP
        EXECUTE 'REVOKE ALL ON {target} FROM ' || %(grantee)b;
    END LOOP;
    FOR item IN SELECT * FROM aclexplode(source.relacl)
        WHERE {to_all} OR grantee = ANY(defaults) LOOP
        EXECUTE 'GRANT ' || item.privilege_type || ' ON {target} TO ' || %(grantee)b;
    END LOOP;
    IF NOT source.relrowsecurity THEN
        RETURN;
    ELSIF source.relforcerowsecurity THEN
        ALTER TABLE {target} FORCE ROW LEVEL SECURITY;
    END IF;
    ALTER TABLE {target} ENABLE ROW LEVEL SECURITY;
    FOR item IN SELECT * FROM pg_policies WHERE tablename = source.relname
        AND quote_ident(schemaname) = source.relnamespace::regnamespace::text LOOP
        EXECUTE format('CREATE POLICY %%I ON {target} AS %%s FOR %%s TO %%s %%s %%s',
            item.policyname, item.permissive, item.cmd,
            (SELECT string_agg(quote_ident(name), ', ') FROM unnest(item.roles) AS name),
            'USING (' || item.qual || ')', 'WITH CHECK (' || item.with_check || ')');
    END LOOP;
END $$""" % {
    b"grantee": b"CASE item.grantee WHEN 0 THEN 'PUBLIC' ELSE item.grantee::regrole::text END"
}
