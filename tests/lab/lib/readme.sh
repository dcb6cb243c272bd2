# Runs the commands in README.md, or another `document`, verbatim. The caller must define
# `typed N COMMAND`, which runs a command on host N.
# shellcheck shell=bash

document=$REPO/README.md

# Gives host N what the commands assume: host names, registry images and a private /usr/local.
readme_prepare() { # N
  local other
  on "$1" mount -t tmpfs tmpfs /usr/local
  for other in 1 2; do
    [[ $other == "$1" ]] || on "$1" sh -c "echo $UNDERLAY.$other host$other >>/etc/hosts"
  done
  # Debian's static busybox cannot resolve names, so wget is replaced with a script.
  d "$1" run --name made lab sh -c '
    mkdir /www; echo hello >/www/index.html; rm /bin/wget
    printf "%s\n" "#!/bin/sh" "for url; do :; done" "server=\${url#http://}" "case \$server in *:*) ;; *) server=\$server:80 ;; esac" \
      "printf \"GET / HTTP/1.0\\r\\n\\r\\n\" | socat -t 5 - TCP:\$server,connect-timeout=5 | sed \"1,/^.\$/d\"" \
      >/bin/wget; chmod +x /bin/wget'
  d "$1" commit made alpine:latest >/dev/null
  d "$1" commit --change 'CMD ["busybox","httpd","-f","-h","/www"]' made nginx:alpine >/dev/null
  d "$1" rm made >/dev/null
}

# Prints each command of a section as PROMPT<TAB>COMMAND. Commands without a prompt run on every
# host.
readme_commands() { # HEADING
  sed -n "/^##* $1\$/,/^##/p" "$document" | sed -n 's/^    //p' | sed -e ':a' -e '/\\$/{N;s/\\\n *//;ba}' |
    sed -E -e 's/^([a-z0-9-]+)# +/\1\t/' -e '/\t/!s/^/every-node\t/'
}

readme_hosts() { # PROMPT
  case $1 in every-node) echo 1 2 ;; manager) echo 1 ;; worker) echo 2 ;; host*) echo "${1#host}" ;; *) fail "unknown prompt: $1" ;; esac
}

readme_follow() { # HEADING: runs the section and prints the last command's output
  local prompt command number output=
  while IFS=$'\t' read -r prompt command; do
    for number in $(readme_hosts "$prompt"); do
      printf 'host%s# %s\n' "$number" "$command" >&2
      output=$(typed "$number" "$command" </dev/null) || fail "host$number# $command"
    done
  done < <(readme_commands "$1")
  echo "$output"
}
