# Dumps the database of SITE once a day, and keeps one dump for each day of the week. See
# ../../../docs/guides/production.md.
version: "3.8"

services:
  dump:
    image: postgres:17
    entrypoint:
      - sh
      - -ec
      - |
        export PGPASSWORD=$$(cat /run/secrets/db_password)
        while true; do
          pg_dumpall -f /dumps/partial
          mv /dumps/partial /dumps/${SITE}-$$(date +%a).sql
          sleep 86400
        done
    # As PID 1, the shell ignores SIGTERM.
    stop_signal: SIGKILL
    environment:
      PGHOST: db
      PGUSER: postgres
      PGCONNECT_TIMEOUT: "10"
    secrets: [db_password]
    volumes:
      - dumps:/dumps
    networks: [site]
    deploy:
      labels:
        works.weave.allow: none
      # The dumps belong on another node than the database.
      placement:
        constraints: [node.hostname == host1]

secrets:
  db_password:
    name: ${SITE:?set it to the name of the site's stack}_db_password
    external: true

volumes:
  dumps:

networks:
  site:
    name: ${SITE}_default
    external: true
