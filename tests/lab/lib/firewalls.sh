# Runs the real firewalld and ufw on lab hosts. Source after hosts.sh.
# shellcheck shell=bash

FIREWALLS=$("$LIB/../host/firewalls.sh")

# Gives host N the programs, with a configuration of its own.
install_firewalls() { # N
  on "$1" sh -ec 'root=$0
    mkdir -p /run/firewalls/bin /run/firewalls/run/dbus /run/dbus
    cp -a "$root/etc" /run/firewalls/etc
    for name in etc run; do mount --bind /run/firewalls/$name "$root/$name"; done
    for name in /proc /run/dbus; do mount --bind $name "$root$name"; done
    mount -t tmpfs tmpfs "$root/dev"
    cp -a /dev/null /dev/urandom "$root/dev"
    for name in firewall-cmd ufw; do
      printf "#!/bin/sh\nexec chroot %s %s \"\$@\"\n" "$root" $name >/run/firewalls/bin/$name
      chmod +x /run/firewalls/bin/$name
    done' "$FIREWALLS"
}

# Runs a command line as an administrator of host N would type it.
administer() { on "$1" sh -ec "PATH=/run/firewalls/bin:\$PATH; $2" </dev/null; } # N COMMAND

start_firewalld() { # N
  install_firewalls "$1"
  on "$1" sh -ec 'chroot "$0" dbus-daemon --system --fork --nopidfile
    setsid -f chroot "$0" firewalld --nofork --nopid --log-target=console' "$FIREWALLS" \
    </dev/null >"$WORK/firewalld-$1" 2>&1
  wait_for 20 administer "$1" 'firewall-cmd --state'
}

start_ufw() { # N
  install_firewalls "$1"
  # Logging needs kernel modules that not every machine has.
  administer "$1" 'ufw logging off; ufw --force enable'
}

# Prints the commands for PROGRAM in a section of a page: its code blocks and its table rows.
documented() { # PAGE HEADING PROGRAM
  awk -v heading="$2" '/^#/ {inside = substr($0, index($0, " ") + 1) == heading} inside' "$REPO/docs/$1" |
    sed -nE "s/^    ($3 .*)/\\1/p; s/^\\| [a-z]+ \\| \`($3 [^\`]*)\`.*/\\1/p" | grep .
}
