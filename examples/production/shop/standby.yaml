# Adds a copy of the database that follows it. Deploy it together with stack.yaml. See
# ../../../docs/guides/production.md.
version: "3.8"

services:
  standby:
    image: postgres:17
    entrypoint:
      - sh
      - -ec
      - |
        export PGPASSWORD=$$(cat /run/secrets/db_password)
        test -e "$$PGDATA/PG_VERSION" || pg_basebackup -h db -U postgres -c fast -R -D "$$PGDATA"
        exec docker-entrypoint.sh postgres -c hba_file=/pg_hba.conf
    configs:
      - {source: pg_hba, target: /pg_hba.conf}
    secrets: [db_password]
    healthcheck:
      test: [CMD, pg_isready, -h, 127.0.0.1, -U, postgres]
      interval: 2s
      start_period: 10m
    volumes:
      - standby:/var/lib/postgresql/data
    deploy:
      # Keep this list the same as that of `db`, whose clients come here after a promotion.
      labels:
        - works.weave.allow=./*:5432
      placement:
        constraints: [node.hostname == host2]

volumes:
  standby:
