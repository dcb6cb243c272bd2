# A site and its database. The file .env says which of them run on this host. See
# ../../../docs/guides/production-standalone.md.
name: shop
services:
  api:
    image: shop:${VERSION:?set it in shop/.env}
    scale: ${API:?set it in shop/.env}
    restart: unless-stopped
    environment:
      VERSION: ${VERSION:?set it in shop/.env}
      # Traefik applies changes at most every two seconds, and sends requests here until then.
      DRAIN_SECONDS: "4"
      PGHOST: db.${COMPOSE_PROJECT_NAME}_default
      PGUSER: postgres
      PGPASSWORD: ${DB_PASSWORD:?set it in shop/.env}
    # Traefik sends no requests until this check passes.
    healthcheck:
      test: [CMD, python3, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:8080/health')"]
      interval: 2s
      start_period: 30s
    networks: [default, web]
    # Compose substitutes variables in a label's name only in a list. A copy, such as `-p staging`,
    # thus gets a router, a service and a host name of its own.
    labels:
      - traefik.enable=true
      - traefik.http.routers.${COMPOSE_PROJECT_NAME}.rule=Host(`${COMPOSE_PROJECT_NAME}.example.com`) && !Path(`/metrics`)
      - traefik.http.services.${COMPOSE_PROJECT_NAME}.loadbalancer.server.port=8080
      - prometheus.port=8080
      - works.weave.allow=edge/traefik:8080, monitoring/prometheus:8080
      - works.weave.egress=payments.example.com:443
  db:
    image: postgres:17
    scale: ${DB:?set it in shop/.env}
    restart: unless-stopped
    environment:
      POSTGRES_PASSWORD: ${DB_PASSWORD:?set it in shop/.env}
    healthcheck:
      test: [CMD, pg_isready, -h, 127.0.0.1, -U, postgres]
      interval: 2s
      start_period: 60s
    volumes:
      - data:/var/lib/postgresql/data
    labels:
      works.weave.allow: "./api:5432"
volumes:
  data:
networks:
  default:
    internal: true
    driver: weaveworks/net-plugin:latest
    ipam:
      driver: weaveworks/net-plugin:latest
      options:
        works.weave.network: ${COMPOSE_PROJECT_NAME:?}_default
  web:
    external: true
