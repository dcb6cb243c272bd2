# Three tiers, for Compose or for a swarm: web copies a page from api, which copies it from db.
# See ../README.md.
version: "3.8"

x-tier: &tier
  image: ${IMAGE:-busybox:stable}
  labels:
    # With "true", the flows of the container are recorded and none is denied.
    works.weave.audit: ${AUDIT:-false}
  # As PID 1, the shell ignores SIGTERM.
  stop_signal: SIGKILL

services:
  web:
    <<: *tier
    command: sh -c 'httpd -p 80 -h /tmp; while sleep 1; do /bin/wget -q -O - http://api:8080 >/tmp/index.html; done'

  api:
    <<: *tier
    command: sh -c 'httpd -p 8080 -h /tmp; while sleep 1; do /bin/wget -q -O - http://db:5432 >/tmp/index.html; done'

  db:
    <<: *tier
    command: sh -c 'echo "Hello from db" >/tmp/index.html; httpd -f -p 5432 -h /tmp'
