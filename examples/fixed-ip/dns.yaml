# A DNS server that keeps its address on whichever node it runs, and a client. See ../README.md.
version: "3.8"

services:
  server:
    image: alpine:latest
    command: >
      sh -c 'apk add --no-cache dnsmasq &&
      exec dnsmasq --keep-in-foreground --host-record=corp.test,192.0.2.7 --local=/corp.test/'
    labels:
      works.weave.fixed-ip: 10.90.0.53

  client:
    image: alpine:latest
    command: sh -c 'while sleep 1; do getent hosts corp.test; done'
    dns: 10.90.0.53
    stop_signal: SIGKILL

networks:
  # A stack file cannot give a network the --ip-range that fixed addresses need.
  default:
    name: fixed
    external: true
