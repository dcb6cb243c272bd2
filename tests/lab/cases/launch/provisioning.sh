#!/usr/bin/env bash
# The example playbook installs, upgrades and replaces hosts and changes their password, while no
# request fails. The example for cloud-init is valid, and joins a host.
# Long: scheduled first.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"
. "$LIB/nginx.sh"

[[ -x /usr/bin/ansible-playbook ]] || fail "Ansible is missing on this machine: run 'make test-deps'"
CLOUD_INIT=$("$LIB/../host/cloud_init.sh")

files=$WORK/provisioning stop=$WORK/stop requests=$WORK/requests
rm -rf "$files" "$stop"
mkdir "$files"
export LC_ALL=C.UTF-8 PYTHONDONTWRITEBYTECODE=1 ANSIBLE_NOCOLOR=1 ANSIBLE_HOME=$files/home \
  ANSIBLE_CONNECTION_PLUGINS=$CLIENTS/ansible ANSIBLE_VAULT_PASSWORD_FILE=$files/key

sed "s/192\.0\.2/$UNDERLAY/; s|/usr/local/bin/weave|$files/weave|" "$REPO/examples/ansible/inventory.yml" >"$files/inventory.yml"
cat >"$files/lab.yml" <<'END'
ansible_connection: lab
ansible_become: false
ansible_python_interpreter: /usr/bin/python3
ansible_remote_tmp: /run/ansible
END
echo key-of-the-vault >"$files/key"
cp "$WEAVE" "$files/weave"

set_vault() { # PASSWORD
  echo "weave_password: $1" >"$files/vault.yml"
  /usr/bin/ansible-vault encrypt "$files/vault.yml" </dev/null >"$files/log" 2>&1 || fail "$(<"$files/log")"
}

# Runs the playbook, and prints each change as TASK:HOST. The first word names the task.
play() { # [ARGS...]
  /usr/bin/ansible-playbook -i "$files/inventory.yml" -e "@$files/lab.yml" -e "@$files/vault.yml" "$@" \
    "$REPO/examples/ansible/weave.yml" </dev/null >"$files/log" 2>&1 || fail "the playbook failed: $(<"$files/log")"
  awk -F '[][ ]+' '/^TASK/ {task = $2} /^changed:/ {print task ":" $2}' "$files/log" | sort | xargs
}

everywhere() { echo "$1:host1 $1:host2 $1:host3"; } # TASK
has_lines() { (($(wc -l <"$requests") >= $1)); } # COUNT
assert_unnoticed() { # WHAT
  mesh_ready 3
  wait_for 30 has_lines $(($(wc -l <"$requests") + 10))
  if grep -vx ok "$requests"; then fail "requests failed during $1"; fi
}

lab_up 3
for number in 1 2 3; do on $number mount -t tmpfs tmpfs /usr/local/bin; done

scenario 'install three hosts'
set_vault "the first password, with a \$ and a ' in it"
assert_eq "$(play)" "$(everywhere Install) $(everywhere Launch)" changes
assert_eq "$(on 3 head -n 1 /var/lib/weave/password)" "the first password, with a \$ and a ' in it" password

nginx_image 2
d 2 run -d --name web --network weave nginx:alpine >/dev/null
run 1 client weave
web=$(address 2 web weave) client=$(container_pid 1 client)
wait_for 20 on 1 nsenter -t "$client" -n curl -sf --noproxy '*' --max-time 5 "http://$web"
: >"$requests"
on 1 nsenter -t "$client" -n /usr/bin/python3 -SI "$CLIENTS/steady.py" "$stop" http "$web" >>"$requests" 2>&1 &
steady=$!

scenario 'a second run changes nothing'
assert_empty play

scenario 'upgrade'
other_build "$files/weave"
assert_eq "$(play)" "$(everywhere Install) $(everywhere Launch)" changes
for number in 1 2 3; do runs_program $number "$files/weave" || fail "host$number does not run the new version"; done
assert_unnoticed 'the upgrade'

scenario 'change the password'
set_vault the-second-password-of-the-mesh
assert_eq "$(play)" "Change:host1 $(everywhere Launch)" changes
assert_unnoticed 'the change of the password'

scenario 'replace a host with one of the same name and address'
dead=$(value 3 '{{.mesh.id}}')
lab cut 3
weave 3 stop
weave 3 reset --yes --force
lab heal 3
set_vault the-third-password-of-the-mesh
assert_eq "$(play -e '{"weave_remove": ["host3"]}')" "$(everywhere Launch) Remove:host1" changes
assert_ne "$(value 3 '{{.mesh.id}}')" "$dead" 'IDs of the dead host and its replacement'
assert_empty play -e '{"weave_remove": ["host3"]}'
assert_unnoticed 'the replacement'

touch "$stop"
wait $steady
echo "$(wc -l <"$requests") requests, and none failed"

scenario 'cloud-init accepts the example, and its commands join a host'
cloud_python() { on 3 env PYTHONPATH=$CLOUD_INIT/usr/lib/python3/dist-packages /usr/bin/python3 "$@"; }
example=$REPO/examples/cloud-init/user-data.yaml
assert_contains "$(cloud_python $CLOUD_INIT/usr/bin/cloud-init schema --config-file "$example")" Valid

weave 3 reset --yes
on 3 rm /usr/local/bin/weave
sed -e "s|https://files.example.com/weave-amd64|file://$WEAVE|; s/192\.0\.2/$UNDERLAY/" \
  -e "s/SHA256-OF-THE-BINARY/$(sha256sum <"$WEAVE" | cut -d' ' -f1)/" \
  -e 's/choose-a-long-one/the-third-password-of-the-mesh/' "$example" >"$files/user-data"
cloud_python -c 'import subprocess, sys
from cloudinit import util
from cloudinit.config import cc_write_files
config = util.load_yaml(open(sys.argv[1]).read())
cc_write_files.write_files("write_files", config["write_files"], "root:root")
subprocess.run(["sh", "-c", util.shellify(config["runcmd"])], check=True)' "$files/user-data"
mesh_ready 3

rm -r "$files"
launch_down
