# A web server and its client, each started on a different host. See ../README.md.
services:
  web:
    image: ${IMAGE:-busybox:stable}
    command: sh -c 'echo "Hello from Compose" >/tmp/index.html && exec httpd -f -h /tmp'
    # As PID 1, httpd ignores SIGTERM.
    stop_signal: SIGKILL
    restart: unless-stopped

  client:
    image: ${IMAGE:-busybox:stable}
    command: wget -q -O - http://web

networks:
  default:
    driver: weaveworks/net-plugin:latest
    ipam:
      driver: weaveworks/net-plugin:latest
      options:
        works.weave.network: ${COMPOSE_PROJECT_NAME:?}_default
