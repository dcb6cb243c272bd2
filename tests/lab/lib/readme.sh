# Runs the commands in README.md, or another `document`, verbatim.
# shellcheck shell=bash

# Callers change these after they have sourced this file.
document=$REPO/README.md
# The function that runs a command on host N. By default, the case must define `typed N COMMAND`.
readme_runner=typed
# The hosts for the prompts `every-node` and `worker`, and a host that answers to all prompts instead.
readme_nodes='1 2' readme_workers=2 readme_only_host=

# The line of the real nginx's default page that the documents show. The stand-in serves it too.
NGINX_TITLE='<title>Welcome to nginx!</title>'

# Gives host N what the commands assume: host names, registry images and a private /usr/local.
readme_prepare() { # N
  local other
  on "$1" mount -t tmpfs tmpfs /usr/local
  for other in 1 2; do
    [[ $other == "$1" ]] || on "$1" sh -c "echo $UNDERLAY.$other host$other >>/etc/hosts"
  done
  stand_in_images alpine:latest nginx:alpine d "$1"
}

# Derives stand-ins for alpine and nginx from the test image, so that no registry is needed. BASE
# names the test image (default: lab).
stand_in_images() { # ALPINE NGINX DOCKER-COMMAND...
  local docker=("${@:3}") container=weave-stand-in
  # Debian's static busybox cannot resolve names, so wget is replaced with a script.
  "${docker[@]}" run --name $container --network none "${BASE:-lab}" sh -c '
    mkdir /www; echo "$0" >/www/index.html; rm /bin/wget
    printf "%s\n" "#!/bin/sh" "for url; do :; done" "server=\${url#http://}" "case \$server in *:*) ;; *) server=\$server:80 ;; esac" \
      "printf \"GET / HTTP/1.0\\r\\n\\r\\n\" | socat -t 5 - TCP:\$server,connect-timeout=5 | sed \"1,/^.\$/d\"" \
      >/bin/wget; chmod +x /bin/wget' "$NGINX_TITLE"
  "${docker[@]}" commit --change 'CMD ["/bin/idle"]' $container "$1" >/dev/null
  "${docker[@]}" commit --change 'CMD ["busybox","httpd","-f","-h","/www"]' $container "$2" >/dev/null
  "${docker[@]}" rm $container >/dev/null
}

# Prints each command of a section as PROMPT<TAB>COMMAND. Commands without a prompt run on every
# host. In a `console` block, lines without a prompt are output.
readme_commands() { # HEADING
  awk -v heading="$1" '
    /^```/ { fence = fence ? "" : $0; next }
    !fence && /^#/ { inside = substr($0, index($0, " ") + 1) == heading; next }
    !inside { next }
    fence == "```sh" || (fence == "```console" && /^[a-z0-9-]+# /) { print }
    !fence && sub(/^    /, "") { print }' "$document" |
    sed -e ':a' -e '/\\$/{N;s/\\\n *//;ba}' |
    sed -E -e 's/^([a-z0-9-]+)# +/\1\t/' -e '/\t/!s/^/every-node\t/'
}

# Prints the output that a section shows for a command.
readme_output() { # HEADING COMMAND
  awk -v heading="$1" -v command="$2" '
    /^```/ { fence = !fence; shown = 0; next }
    !fence && /^#/ { inside = substr($0, index($0, " ") + 1) == heading; next }
    sub(/^[a-z0-9-]+# /, "") { shown = inside && $0 == command; next }
    shown' "$document"
}

readme_hosts() { # PROMPT
  [[ -z $readme_only_host ]] || { echo "$readme_only_host"; return; }
  case $1 in
    every-node) echo "$readme_nodes" ;;
    manager) echo 1 ;;
    worker) echo "$readme_workers" ;;
    host*) echo "${1#host}" ;;
    *) fail "unknown prompt: $1" ;;
  esac
}

readme_follow() { # HEADING: runs the section and prints the last command's output
  local prompt command number output=
  while IFS=$'\t' read -r prompt command; do
    for number in $(readme_hosts "$prompt"); do
      printf 'host%s# %s\n' "$number" "$command" >&2
      output=$("$readme_runner" "$number" "$command" </dev/null) || fail "host$number# $command"
    done
  done < <(readme_commands "$1")
  echo "$output"
}

# Runs the README's quick start and prints its transcript. Fails unless the allowed client gets the
# page and `weave trace` finds the other one denied.
follow_quick_start() {
  local prompt command number output code checked=0
  while IFS=$'\t' read -r prompt command; do
    number=$(readme_hosts "$prompt") code=0
    printf '%s# %s\n' "$prompt" "$command"
    output=$("$readme_runner" "$number" "$command" </dev/null 2>&1) || code=$?
    echo "$output"

    case $command in
      'weave trace'*) [[ $code == 4 && $output == *'denied: nothing in the label'* ]] && ((++checked)) ;;
      *wget*) [[ $output == "$NGINX_TITLE" ]] && ((++checked)) ;;
      # A script types faster than a user, and than a name spreads on a busy machine.
      *'--name shop'*) [[ $code == 0 ]] && wait_for 5 shop_resolves ;;
      *) [[ $code == 0 ]] ;;
    esac || fail "$prompt# $command"
  done < <(readme_commands 'Try it')
  assert_eq $checked 2 'results checked'
}
shop_resolves() { [[ -n $("$readme_runner" 2 'weave dns-lookup shop') ]]; }
