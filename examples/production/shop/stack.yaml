# A site and its database in a swarm. Each copy needs its own SITE, which selects its host name, its
# password and its names in Traefik. See ../../../docs/guides/production.md.
version: "3.8"

services:
  api:
    image: registry.example:5000/shop:${VERSION:?set it to the tag of the image}
    # libpq cannot read a bare password from a file.
    entrypoint: [sh, -c, 'PGPASSWORD=$$(cat /run/secrets/db_password) exec python3 /api.py']
    environment:
      VERSION: ${VERSION}
      PGHOST: db
      PGUSER: postgres
    secrets: [db_password]
    # Traefik sends no requests until this check passes.
    healthcheck:
      test: [CMD, python3, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:8080/health')"]
      interval: 2s
      start_period: 30s
    networks: [default, web]
    labels:
      - traefik.enable=true
      - traefik.http.routers.${SITE}.rule=Host(`${SITE}.example.com`) && !Path(`/metrics`)
      - traefik.http.services.${SITE}.loadbalancer.server.port=8080
      - prometheus.port=8080
      - works.weave.egress=payments.example.com:443
    deploy:
      # Changing these labels restarts nothing.
      labels:
        - works.weave.allow=edge/traefik:8080, monitoring/prometheus:8080
      replicas: 2
      placement:
        max_replicas_per_node: 1
      # One replica serves while the other is replaced. The delay lets Traefik find the new one.
      update_config:
        delay: 5s
        failure_action: rollback
      rollback_config:
        delay: 5s

  db:
    image: postgres:17
    command: [postgres, -c, hba_file=/pg_hba.conf]
    environment:
      POSTGRES_PASSWORD_FILE: /run/secrets/db_password
    configs:
      - {source: pg_hba, target: /pg_hba.conf}
    secrets: [db_password]
    healthcheck:
      test: [CMD, pg_isready, -h, 127.0.0.1, -U, postgres]
      interval: 2s
      start_period: 60s
    volumes:
      - data:/var/lib/postgresql/data
    deploy:
      labels:
        - works.weave.allow=./*:5432
      # The volume exists on one node only. Anywhere else, the database would start empty.
      placement:
        constraints: [node.hostname == host3]

# Swarm cannot change a config. After changing the file, raise the number in its name.
configs:
  pg_hba:
    name: ${SITE}_pg_hba_1
    file: pg_hba.conf

secrets:
  db_password:
    name: ${SITE:?set it to the name of the stack}_db_password
    external: true

volumes:
  data:

networks:
  default:
    internal: true
    driver: weave:latest
    ipam:
      driver: weave:latest
  web:
    external: true
