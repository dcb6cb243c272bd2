# nginx on port 80 of every host, with the clients' real addresses in its log. See ../README.md.
services:
  nginx:
    image: nginx:alpine
    labels:
      works.weave.publish: "80"
    restart: unless-stopped

networks:
  default:
    driver: weaveworks/net-plugin:latest
    ipam:
      driver: weaveworks/net-plugin:latest
      options:
        works.weave.network: ${COMPOSE_PROJECT_NAME:?}_default
