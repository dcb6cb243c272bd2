# The network of shop.yaml in a swarm.
version: "3.8"

networks:
  default:
    driver: weaveworks/net-plugin:latest
