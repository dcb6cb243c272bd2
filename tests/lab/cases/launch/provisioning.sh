#!/usr/bin/env bash
# The example playbook installs, upgrades and replaces hosts while no request fails, and gives no
# removed host the password. The example for cloud-init is valid, joins a host, and hides the password from
# containers.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/publish.sh"
. "$LIB/nginx.sh"
template=image

[[ -x /usr/bin/ansible-playbook ]] || fail "Ansible is missing on this machine: run 'make test-deps'"
CLOUD_INIT=$("$LIB/../host/cloud_init.sh")

files=$WORK/provisioning stop=$WORK/stop requests=$WORK/requests
rm -rf "$files" "$stop"
mkdir "$files"
export LC_ALL=C.UTF-8 PYTHONDONTWRITEBYTECODE=1 ANSIBLE_NOCOLOR=1 ANSIBLE_HOME=$files/home \
  ANSIBLE_CONNECTION_PLUGINS=$CLIENTS/ansible ANSIBLE_VAULT_PASSWORD_FILE=$files/key

sed "s/192\.0\.2/$UNDERLAY/; s|/usr/local/bin/weave|$files/weave|" "$REPO/examples/ansible/inventory.yml" >"$files/inventory.yml"
# Ansible reaches host2 at an address that the other hosts cannot use.
sed -i "s/ansible_host: $UNDERLAY.2/{ansible_host: bastion.2, weave_address: $UNDERLAY.2}/" "$files/inventory.yml"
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

# Runs the playbook at its highest verbosity. ANSIBLE_PLAYBOOK selects another version of Ansible.
# ARGS can name playbooks to run before it.
playbook() { # [ARGS...]
  local code=0
  "${ANSIBLE_PLAYBOOK:-/usr/bin/ansible-playbook}" -vvvvvv --diff -i "$files/inventory.yml" -e "@$files/lab.yml" \
    -e "@$files/vault.yml" "$@" "$REPO/examples/ansible/weave.yml" </dev/null >"$files/log" 2>&1 || code=$?
  if grep -E 'the first password|password-of-the-mesh|WEAVEKEY' "$files/log" >&2; then fail 'the password was printed'; fi
  return $code
}

# Prints each change of the last run as TASK:HOST. The first word names the task.
changes() { awk -F '[][ ]+' '/^TASK/ {task = $2} /^changed:/ {print task ":" $2}' "$files/log" | sort | xargs; }

play() { # [ARGS...]
  playbook "$@" || fail "the playbook failed: $(grep -A 20 -E '^fatal|ERROR' "$files/log")"
  changes
}

assert_play_refused() { # WORDS [ARGS...]
  if playbook "${@:2}"; then fail "the playbook did not fail with: $1"; fi
  assert_contains "$(grep -A 20 '^fatal' "$files/log")" "$1"
  assert_empty changes
  assert_eq "$(on 1 ls -A /usr/local/bin)" weave 'the installed files'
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
assert_eq "$(play --check)" "$(everywhere Install) $(everywhere Launch)" 'predicted changes'
assert_empty on 1 find /usr/local/bin /var/lib/weave -mindepth 1
assert_eq "$(play)" "$(everywhere Install) $(everywhere Launch)" changes
has_password 3 "the first password, with a \$ and a ' in it"
assert_eq "$(setting 1 WEAVE_PEERS)" "$UNDERLAY.1 $UNDERLAY.2 $UNDERLAY.3" peers

nginx_image 2
d 2 run -d --name web --network weave nginx:alpine >/dev/null
run 1 client weave
web=$(address 2 web weave) pid=$(container_pid 1 client)
wait_for 20 on 1 nsenter -t "$pid" -n curl -sf --noproxy '*' --max-time 5 "http://$web"
: >"$requests"
on 1 nsenter -t "$pid" -n /usr/bin/python3 -SI "$CLIENTS/steady.py" "$stop" http "$web" >>"$requests" 2>&1 &
steady=$!

scenario 'further runs change nothing, also in one process and with cached facts'
export ANSIBLE_CACHE_PLUGIN=jsonfile ANSIBLE_CACHE_PLUGIN_CONNECTION=$files/facts
mkdir "$files/facts"
for number in 1 3; do echo '{"weave_cached": true}' >"$files/facts/host$number"; done
assert_empty play --limit host1 "$REPO/examples/ansible/weave.yml"
assert_empty play
unset ANSIBLE_CACHE_PLUGIN ANSIBLE_CACHE_PLUGIN_CONNECTION

scenario 'mistakes stop the run before it changes anything'
other_build "$files/weave"
echo 'weave_password: not-the-right-one' >"$files/wrong.yml"
assert_play_refused 'is not the password of host1' -e "@$files/wrong.yml" -e weave_join=host1
assert_play_refused 'from 576 to 65535' -e '{"weave_flags": ["--mtu=1"]}' --limit host1
assert_play_refused 'run `weave remove`' -e weave_remove=host3
assert_play_refused 'run `weave password --change`' -e "@$files/wrong.yml" -e weave_change_password=true

scenario 'so does an upgrade that would harm a container on any host, also in a check'
run 3 guarded weave --label works.weave.allow=none
d 3 network connect bridge guarded
assert_play_refused 'container guarded'
assert_play_refused 'container guarded' --check
d 3 rm -f guarded >/dev/null

scenario 'so do unknown variables, wherever they are set'
mkdir "$files"/{group,host}_vars
echo 'weave_flag: [--mtu=1300]' >"$files/group_vars/weave.yml"
echo 'weave_pasword: password-of-the-mesh' >"$files/host_vars/host3.yml"
echo 'weave: {hosts: {host2: {weave_adress: host2}}, vars: {weave_version: 3}}' >"$files/more.yml"
unknown='weave_adress, weave_flag, weave_pasword, weave_state, weave_version'
for limit in all host1; do
  assert_play_refused "does not know $unknown. Its variables are weave_address, " \
    -i "$files/more.yml" -e weave_state=absent --limit $limit
done
rm -r "${files:?}"/{group,host}_vars

scenario 'upgrade'
assert_eq "$(play)" "$(everywhere Install) $(everywhere Launch)" changes
for number in 1 2 3; do runs_program $number "$files/weave" || fail "host$number does not run the new version"; done
assert_unnoticed 'the upgrade'

scenario 'a password that the mesh has changed needs no launch'
weave 1 password --change --stdin --yes <<<the-second-password-of-the-mesh >/dev/null
assert_empty play
assert_unnoticed 'the change of the password'

scenario 'a removed host that is still in the inventory does not get the password, whatever it reports'
removed=$(value 3 '{{.mesh.id}}')
weave 1 remove host3 --stdin --yes <<<the-third-password-of-the-mesh >/dev/null
set_vault the-third-password-of-the-mesh
assert_empty play --limit '!host3'
weave 3 reset --yes --force
assert_play_refused 'add -e weave_join=host3'
assert_play_refused 'add -e weave_join=host3' --limit host3

scenario 'replace it with one of the same name and address'
assert_eq "$(play -e weave_join=host3)" Launch:host3 changes
assert_ne "$(value 3 '{{.mesh.id}}')" "$removed" 'IDs of the removed host and its replacement'
assert_unnoticed 'the replacement'

touch "$stop"
wait $steady
echo "$(wc -l <"$requests") requests, and none failed"

scenario 'an inventory of plain names'
echo "weave: {hosts: {$UNDERLAY.1: {}, $UNDERLAY.2: {}, $UNDERLAY.3: {}}}" >"$files/inventory.yml"
assert_empty play -e "weave_binary=$files/weave"

scenario 'cloud-init accepts the example, and its commands join a host'
cloud_python() { on 3 env PYTHONPATH=$CLOUD_INIT/usr/lib/python3/dist-packages /usr/bin/python3 "$@"; }
example=$REPO/examples/cloud-init/user-data.yaml
assert_contains "$(cloud_python $CLOUD_INIT/usr/bin/cloud-init schema --config-file "$example")" Valid

weave 3 reset --yes
on 3 rm /usr/local/bin/weave
sed -e "s|https://files.example.com/weave-amd64|file://$WEAVE|; s/192\.0\.2/$UNDERLAY/" \
  -e "s/SHA256-OF-THE-BINARY/$(sha256sum <"$WEAVE" | cut -d' ' -f1)/" \
  -e 's/FILL-IN/the-third-password-of-the-mesh/' "$example" >"$files/user-data"
cloud_init() { # MODULE...
  cloud_python -c 'import subprocess, sys
from cloudinit import util
from cloudinit.config import cc_write_files
config = util.load_yaml(open(sys.argv[1]).read())
for module in sys.argv[2:]:
    if module == "write_files":
        cc_write_files.write_files(module, config[module], "root:root")
    else:
        subprocess.run(["sh", "-c", util.shellify(config[module])], check=True)' "$files/user-data" "$@"
}
cloud_init bootcmd write_files
assert_eq "$(on 3 stat -c %a /var/lib/weave)" 700 "the mode of the password's directory"
cloud_init runcmd
mesh_ready 3

scenario 'only the host reaches the metadata service, also after a reboot'
METADATA=169.254.169.254 METADATA6=fd00:ec2::254
outside_up
for address in $METADATA $METADATA6; do outside ip address add $address dev lo; done
router ip route add $METADATA via $CLIENT
router ip route add $METADATA6 via $CLIENT6
for port in 53 80; do serve metadata $port outside; done

network 3 single --subnet 10.41.0.0/16 -o works.weave.gateway=true
d 3 network create --ipv6 --subnet fd42::/64 dual >/dev/null
networks='bridge dual weave single'
for name in $networks; do run 3 "on-$name" "$name" --restart always; done

assert_shielded() {
  assert_response 'metadata *' on 3 "tcp $METADATA 80"
  for name in $networks; do
    assert_response 'metadata *' inside 3 "on-$name" "tcp $METADATA 53"
    assert_omits metadata probe inside 3 "on-$name" "tcp $METADATA 80"
  done
}
assert_shielded
assert_response 'metadata *' on 3 "tcp $METADATA6 80"
assert_omits metadata probe inside 3 on-dual "tcp $METADATA6 80"

# The lab's hosts boot without cloud-init, which shows that only its rules are in the way.
lab reboot 3
for name in $networks; do assert_response 'metadata *' inside 3 "on-$name" "tcp $METADATA 80"; done
cloud_init bootcmd
assert_shielded

clean_host 3
rm -r "$files"
launch_down
