#!/usr/bin/env bash
# Runs the commands in README.md verbatim, starting with only the binary.
# Long: scheduled first.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"
. "$LIB/readme.sh"

# The commands need a release binary, registry images, host names and a private /usr/local.
FOLDER=$WORK/folder
mkdir -p "$FOLDER"
cp "$WEAVE" "$FOLDER/weave-amd64"
prepare() { # N
  local other
  on "$1" mount -t tmpfs tmpfs /usr/local
  for other in 1 2; do
    [[ $other == "$1" ]] || on "$1" sh -c "echo $UNDERLAY.$other host$other >>/etc/hosts"
  done
  # Debian's static busybox cannot resolve names, so wget is replaced with a script.
  d "$1" run --name made lab sh -c '
    mkdir /www; echo hello >/www/index.html; rm /bin/wget
    printf "%s\n" "#!/bin/sh" "for url; do :; done" \
      "printf \"GET / HTTP/1.0\\r\\n\\r\\n\" | socat -t 5 - TCP:\${url#http://}:80,connect-timeout=5 | sed \"1,/^.\$/d\"" \
      >/bin/wget; chmod +x /bin/wget'
  d "$1" commit made alpine:latest >/dev/null
  d "$1" commit --change 'CMD ["busybox","httpd","-f","-h","/www"]' made nginx:alpine >/dev/null
  d "$1" rm made >/dev/null
}

typed() { on "$1" env PATH="$PATH:/usr/local/bin" bash -c "cd '$FOLDER'; $2"; } # N COMMAND

lab_up 2
for number in 1 2; do prepare $number; done
assert_eq "$(readme_follow 'Install from a binary')" hello
clean_host 1
clean_host 2
assert_eq "$(readme_follow 'Create networks on standalone hosts')" hello
for number in 1 2; do clean_host $number; done
launch_down

swarm_make 2
assert_eq "$(readme_follow 'Use Weave Net in a swarm')" hello
d 1 service rm shop >/dev/null
wait_for 30 no_tasks_left
wait_for 20 d 1 network rm web
launch_down
rm -rf "$FOLDER"
