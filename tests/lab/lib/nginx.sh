# A real nginx for the lab. Source after hosts.sh.
# shellcheck shell=bash

# Builds the image from this machine's nginx, with the official image's logging.
nginx_image() { # N
  local root=$WORK/nginx program
  program=$(command -v nginx) || fail "nginx is missing on this machine: run 'make test-deps'"
  rm -rf "$root"
  mkdir -p "$root"/{etc/nginx,run,var/lib/nginx}
  install -D "$program" "$root/nginx"
  ldd "$program" | grep -o '/[^ ]*' | xargs cp --parents -L -t "$root"
  echo 'root:x:0:0::/:' >"$root/etc/passwd"
  echo 'root:x:0:' >"$root/etc/group"
  echo 'daemon off; user root; events {} http { access_log /dev/stdout; server { return 200 hello; } }' >"$root/etc/nginx/nginx.conf"
  tar -C "$root" -c . | d "$1" import --change 'CMD ["/nginx"]' - nginx:alpine >/dev/null
  rm -rf "$root"
}
