#!/usr/bin/env bash
# Real programs reach listed names without any settings, and one container's names delay no other's.
# The container's image is empty, and gets this machine's programs as a mount.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/egress.sh"

for program in git go javac musl-gcc node; do
  command -v $program >/dev/null || fail "$program is missing: run 'make long-deps'"
done

rm -rf "$WWW"
mkdir -p "$WWW"/{simple/demo,apt,demo-1.0.dist-info} "$WWW"/root/{usr,tmp,etc/apt/preferences.d,var/lib/apt/lists/partial}
cd "$WWW" || exit
echo hello >index.html
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout server.pem -out server.pem -subj /CN=lab \
  -addext 'subjectAltName=DNS:api.example,DNS:*.pkg.example' 2>/dev/null
printf 'Metadata-Version: 2.1\nName: demo\nVersion: 1.0\n' >demo-1.0.dist-info/METADATA
printf 'Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n' >demo-1.0.dist-info/WHEEL
python3 -m zipfile -c simple/demo/demo-1.0-py3-none-any.whl demo-1.0.dist-info
printf 'Package: demo\nVersion: 1\nArchitecture: all\nFilename: demo.deb\nSize: 1\n' >apt/Packages
git init -q --bare repo.git
git -C repo.git update-server-info

cat >get.c <<'END'
#include <netdb.h>
int main(int count, char **arguments) {
  struct addrinfo hints = {.ai_family = AF_INET, .ai_socktype = SOCK_STREAM}, *found;
  if (getaddrinfo(arguments[1], "80", &hints, &found)) return 1;
  return connect(socket(AF_INET, SOCK_STREAM, 0), found->ai_addr, found->ai_addrlen) != 0;
}
END
cat >get.go <<'END'
package main

import ("net/http"; "os")

func main() { if _, err := http.Get("http://" + os.Args[1]); err != nil { panic(err) } }
END
cat >Get.java <<'END'
public class Get {
  // The address is cached for longer than its TTL.
  public static void main(String[] arguments) throws Exception {
    new java.net.Socket(arguments[0], 80).close();
    Thread.sleep(5000);
    new java.net.Socket(arguments[0], 80).close();
  }
}
END
musl-gcc -static -o musl get.c
gcc -o glibc get.c
CGO_ENABLED=0 go build -o go get.go
javac Get.java

for name in bin sbin lib lib64; do ln -s usr/$name root/$name; done
cp -a /etc/{alternatives,java*,services,protocols} root/etc/
echo 'hosts: files dns' >root/etc/nsswitch.conf
echo 'root:x:0:0::/tmp:/bin/sh' >root/etc/passwd
echo 'deb [trusted=yes] http://deb.pkg.example/apt ./' >root/etc/apt/sources.list

mesh_up 1
internet_up
network 1 web --internal --subnet 10.40.0.0/16
tar -C root -c . | d 1 import - tools >/dev/null

tools() { # LABEL
  local variable trust=()
  for variable in CURL_CA_BUNDLE GIT_SSL_CAINFO NODE_EXTRA_CA_CERTS PIP_CERT; do trust+=(-e "$variable=/www/server.pem"); done
  d 1 rm -f tools >/dev/null 2>&1
  d 1 run -d --name tools --network web --label "$EGRESS=$1" -v /usr:/usr:ro -v "$WWW:/www:ro" "${trust[@]}" \
    --dns-search corp.example --dns-option ndots:5 $(member_of ci/tools) tools sleep 3600 >/dev/null
  wait_for 10 d 1 exec tools /www/glibc api.example
}

work() {
  local program name
  d 1 exec tools curl -sSf https://api.example
  d 1 exec tools /usr/bin/python3 -m pip download -q --disable-pip-version-check -i https://files.pkg.example/simple -d /tmp demo
  d 1 exec tools apt-get -o Dir::Cache=/tmp -o Dir::State::status=/dev/null -o APT::Sandbox::User=root update --error-on=any
  d 1 exec tools git ls-remote https://api.example/repo.git
  d 1 exec tools node -e 'fetch("https://api.example").then(response => response.text())'
  d 1 exec tools node -e 'dns.promises.resolve4("files.pkg.example")'
  d 1 exec tools java -cp /www Get java.new.pkg.example
  for program in musl glibc go; do
    for name in api.example big.pkg.example db; do d 1 exec tools /www/$program $name; done
  done
}

scenario 'listed names'
tools 'api.example:80, api.example:443, *.pkg.example, private db.corp.example:80'
work

scenario 'a suggested label'
tools '*'
work
label=$(weave 1 policy suggest ci | sed -n "s/^ *$EGRESS: \"\(.*\)\"/\1/p")
tools "$label"
work

scenario '100,000 rotating answers'
restricted 1 crawler web '*.pkg.example:7000'
wait_for 10 connects 1 crawler TCP4:deb.pkg.example:7000
assert_eq "$(lookup 1 crawler deep.er.pkg.example)" 198.51.100.21
memory() { on 1 awk '/RssAnon/ {print $2}' "/proc/$(daemon_pid 1)/status"; }
assert_eq "$(internet_client 1 crawler fresh 10000)" 0 'failed lookups'
before=$(memory)
crawlers=()
for _ in 1 2 3; do
  internet_client 1 crawler fresh 30000 &
  crawlers+=($!)
done
work
wait "${crawlers[@]}"
assert_at_most $(($(memory) - before)) 8192 'growth of the daemon in kB'
assert_at_most "$(on 1 ip netns exec weave-gw2 nft list table ip weave-egress | grep -o '198\.1[89]\.[0-9.]*' | wc -l)" 4100 'open addresses'
assert_connects 1 crawler TCP:198.51.100.24:7000
assert_exit 0 'idle ones were closed' weave 1 trace crawler deep.er.pkg.example:7000
assert_prohibited 1 crawler TCP:198.51.100.21:7000
assert_connects 1 crawler TCP4:deep.er.pkg.example:7000
