# A web server on every node, and a client that calls them through a virtual IP. See ../README.md.
version: "3.8"

services:
  web:
    image: ${IMAGE:-busybox:stable}
    hostname: "{{.Node.Hostname}}"
    command: sh -c 'echo "Hello from $$(hostname)" >/tmp/index.html && exec httpd -f -h /tmp'
    # As PID 1, httpd ignores SIGTERM.
    stop_signal: SIGKILL
    deploy:
      mode: global

  client:
    image: ${IMAGE:-busybox:stable}
    command: sh -c 'while sleep 1; do /bin/wget -q -O - http://web; done'
    stop_signal: SIGKILL

networks:
  default:
    # Docker requires the tag.
    driver: weaveworks/net-plugin:latest
    driver_opts:
      encrypted: "true"
