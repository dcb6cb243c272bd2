# The network of shop.yaml on standalone hosts.
version: "3.8"

networks:
  default:
    driver: weaveworks/net-plugin:latest
    ipam:
      driver: weaveworks/net-plugin:latest
      options:
        works.weave.network: ${COMPOSE_PROJECT_NAME:?}_default
