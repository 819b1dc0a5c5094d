# Starts PostgreSQL, and commits a row every other second. Each session notes its counts as the lab's writer does, in $NOTES.ID.
while :; do
    start-postgres
    sleep 10
done &
while sleep 10; do
    [ -S /tmp/.s.PGSQL.5432 ] || continue
    read -r id < /proc/sys/kernel/random/uuid
    /usr/lib/postgresql/17/bin/psql -h /tmp -U postgres -qAt -v ON_ERROR_STOP=1 <<'SQL' |
create table if not exists records (number int primary key, filling text);
select count(*) from records;
insert into records select coalesce(max(number), 0) + 1, repeat('x', 1000) from records returning number \watch 2
SQL
    {
        read -r found && mkdir "$NOTES.$id" && echo "$found" > "$NOTES.$id/found" || exit
        while read -r number; do
            [ -z "$number" ] || echo "$number" > "$NOTES.$id/confirmed"
        done
    }
done
