# nginx on port 80 of every host, with the clients' real addresses in its log. See ../README.md.
services:
  nginx:
    image: nginx:alpine
    labels:
      works.weave.publish: "80"
    restart: unless-stopped

networks:
  # `weave launch` creates this network, which spans all hosts.
  default:
    name: weave
    external: true
