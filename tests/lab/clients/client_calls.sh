#!/usr/bin/env bash
# Exercises the Docker API through the CLI and prints normalised results, for comparing direct and
# proxied access. Run on a host with DOCKER_HOST set.
set -uo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# Prints a command's exit code, stdout and stderr.
report_call() { # NAME CMD...
  local name=$1 output code
  shift
  output=$("$@" 2>&1 </dev/null)
  code=$?
  show "$name" "$code" "$output"
}

fed() { # NAME INPUT CMD...: with the output of INPUT on stdin
  local name=$1 output code
  output=$(bash -c "$2" | "${@:3}" 2>&1)
  code=$?
  show "$name" "$code" "$output"
}

on_terminal() { # NAME COMMAND LINE
  local output
  output=$(script -qec "$2" /dev/null </dev/null 2>&1)
  show "$1" $? "$output"
}

show() { # NAME CODE OUTPUT
  echo "$1: $2 $(tr -d '\r' <<<"$3" | sed -E -e 's/\b([0-9a-f]{64}|[0-9a-f]{12})\b/ID/g' -e 's/[0-9.]+ ?(s|seconds|minutes|hours)( ago)?\b/TIME/g')"
}

quietly() { "$@" >/dev/null 2>&1; }

report_call version docker version -f '{{.Server.Version}} {{.Server.APIVersion}}'
report_call info docker info -f '{{.Name}} {{.Driver}} {{.Images}}'
report_call df docker system df --format '{{.Type}} {{.TotalCount}}'
report_call images docker images --format '{{.Repository}}:{{.Tag}} {{.Size}}'
report_call image docker image inspect -f '{{.Os}} {{.Config.Cmd}}' lab
report_call 'no image' docker image inspect nobody
report_call history docker history -q lab
report_call tag docker tag lab lab:other
report_call untag docker rmi lab:other
report_call 'pull fails' sh -c 'docker pull -q 127.0.0.1:1/x >/dev/null 2>&1'
report_call 'login fails' sh -c 'docker login -u u -p p 127.0.0.1:1 >/dev/null 2>&1'
report_call plugins docker plugin ls
report_call 'no plugin' docker plugin inspect nobody
report_call 'enable no plugin' docker plugin enable nobody
report_call 'remove no plugin' docker plugin rm nobody
report_call 'no swarm' docker service ls
report_call 'no nodes' docker node ls
report_call 'no secrets' docker secret ls
report_call 'leave no swarm' docker swarm leave

none='--network none'
{
  report_call run docker run --rm $none lab echo hi
  report_call 'run fails' docker run --rm $none lab sh -c 'echo err >&2; exit 7'
  report_call 'run nothing' sh -c 'docker run --rm --network none lab /nonsense >/dev/null 2>&1'
  fed 'run input' 'seq 200000' docker run -i --rm $none lab sh -c 'sleep 0.2; md5sum'
  fed 'run input errors' 'seq 3' docker run -i --rm $none lab sh -c 'cat >&2'
  on_terminal 'run terminal' "docker run -t --rm $none lab tty"
  report_call run-d sh -c "docker run -d --name calls --label a=b $none lab | wc -c"
  report_call 'run twice' docker create --name calls lab
}
report_call ps docker ps --filter label=a=b --format '{{.Names}} {{.Image}} {{.Labels}}'
report_call inspect docker inspect -f '{{.Name}} {{.State.Status}} {{.HostConfig.NetworkMode}}' calls
report_call nobody docker inspect nobody
# Engines lose the output of commands that exit before they attach, so short commands sleep briefly.
report_call exec docker exec calls sh -c 'echo out; sleep 0.3; exit 3'
report_call 'exec errors' docker exec calls sh -c 'echo err >&2; sleep 0.3'
fed 'exec input' 'seq 200000' docker exec -i calls sh -c 'sleep 0.2; md5sum'
on_terminal 'exec terminal' 'docker exec -t calls sh -c "tty; sleep 0.3; exit 4"'
on_terminal 'exec terminal input' 'echo hello | docker exec -i calls head -n 1'
report_call 'exec output' sh -c 'docker exec calls seq 300000 | md5sum'
report_call 'exec detached' docker exec -d calls true
report_call 'exec environment' docker exec -e A=b -w /tmp -u 1:1 calls sh -c 'echo $A $PWD $(id -u); sleep 0.3'
report_call 'exec nothing' docker exec calls /nonsense
head -c 20000000 /dev/zero >"$work/big"
report_call 'cp in' sh -c "docker cp $work/big calls:/tmp/big 2>/dev/null"
report_call sum docker exec calls sh -c 'md5sum /tmp/big; sleep 0.3'
report_call 'cp out' sh -c 'docker cp calls:/tmp/big - | wc -c'
report_call 'cp nothing' docker cp calls:/nonsense -
report_call top sh -c 'docker top calls | wc -l'
report_call stats docker stats --no-stream --format '{{.Name}} {{.PIDs}}' calls
report_call 'stats stream' sh -c 'timeout 10 docker stats --format "{{.Name}}" calls | head -n 3 | grep -c calls'
report_call diff docker diff calls
report_call pause docker pause calls
report_call paused docker inspect -f '{{.State.Status}}' calls
report_call unpause docker unpause calls
report_call rename docker rename calls calls2
report_call update docker update --restart on-failure:2 -m 64m --memory-swap 128m calls2
report_call 'restart policy' docker inspect -f '{{.HostConfig.RestartPolicy}} {{.HostConfig.Memory}}' calls2
report_call export sh -c 'docker export calls2 | tar -xO tmp/big | md5sum'
report_call commit sh -c 'docker commit -m new calls2 calls:new >/dev/null; docker image inspect -f "{{.Comment}} {{.RepoTags}}" calls:new'
report_call restart docker restart -t 0 calls2
report_call stop docker stop -t 0 calls2
report_call 'exec stopped' docker exec calls2 true
report_call start docker start calls2
report_call kill docker kill calls2
report_call wait docker wait calls2
report_call rm docker rm calls2
report_call 'rm again' docker rm calls2
report_call 'rmi new' sh -c 'docker rmi calls:new | head -n 1'

quietly docker create -i --name fed --network none lab md5sum
fed 'start attached' 'seq 100000' docker start -ai fed
quietly docker rm fed
quietly docker create -t --name terminal --network none lab tty
on_terminal 'start attached terminal' 'docker start -a terminal'
quietly docker rm terminal
quietly docker run -d --name held --network none lab sh -c 'while :; do echo tick; sleep 0.1; done'
report_call attach sh -c 'timeout 10 docker attach --no-stdin --sig-proxy=false held | head -n 3'
quietly docker rm -f held
quietly docker run -d --name log --network none lab sh -c 'for i in 1 2 3; do echo $i; sleep 0.1; done'
report_call 'logs follow' docker logs -f log
report_call 'logs tail' docker logs --tail 1 log
quietly docker rm -f log
quietly docker run -d --name again --restart on-failure:1 --network none lab sh -c 'exit 5'
report_call restarts sh -c 'docker wait again; docker inspect -f "{{.RestartCount}}" again'
quietly docker rm -f again

since=$(date +%s)
report_call volume docker volume create calls
report_call volumes docker volume ls -q
report_call 'inspect volume' docker volume inspect -f '{{.Driver}} {{.Name}}' calls
report_call 'volume used' docker run --rm --network none -v calls:/there lab sh -c 'echo kept >/there/it; cat /there/it'
report_call 'remove volume' docker volume rm calls
report_call events docker events --since "$since" --until "$(($(date +%s) + 1))" --filter type=volume --filter volume=calls --format '{{.Action}}'
report_call 'prune volumes' docker volume prune -f
report_call network sh -c 'docker network create calls | wc -c'
report_call 'inspect network' docker network inspect -f '{{.Name}} {{.Driver}}' calls
report_call networks docker network ls --format '{{.Name}} {{.Driver}}'
quietly docker run -d --name member --network calls lab
report_call 'its networks' docker inspect -f '{{range $name, $_ := .NetworkSettings.Networks}}{{$name}} {{end}}' member
report_call disconnect docker network disconnect calls member
report_call connect docker network connect --alias x calls member
report_call 'network in use' sh -c 'docker network rm calls 2>&1 | grep -o "has active endpoints"'
quietly docker rm -f member
report_call 'remove network' docker network rm calls

# Save and load incompressible data, five times as much as the proxy buffers, then stream an image.
quietly docker run -d --name large --network none lab
quietly docker exec large sh -c 'head -c 21000000 /dev/urandom >/big; md5sum </big >/sum'
quietly docker commit large large:1
quietly docker rm -f large
report_call save docker save -o "$work/large.tar" large:1
quietly docker rmi large:1
report_call load docker load -i "$work/large.tar"
report_call loaded docker run --rm --network none large:1 sh -c '[ "$(md5sum </big)" = "$(cat /sum)" ] && echo the same'
rm "$work/large.tar"
report_call 'save stream' sh -c 'docker save lab | tar -t | grep -c manifest.json'
report_call import sh -c "tar -cC $work big | docker import - imported | wc -c"
quietly docker rmi large:1 imported

# The classic builder, and BuildKit where this client and the engine have it.
mkdir "$work/context"
mv "$work/big" "$work/context/"
printf 'FROM lab\nCOPY big /\nRUN md5sum /big >/sum\n' >"$work/context/Dockerfile"
printf 'FROM lab\nRUN exit 3\n' >"$work/context/broken"
for kit in 0 1; do
  # Newer clients need the buildx plugin, which may not be installed.
  docker=docker
  [[ $kit == 0 || $(docker buildx version 2>/dev/null) ]] || docker=/usr/bin/docker
  if [[ $kit == 1 && ! $($docker buildx version 2>/dev/null) && $($docker version -f '{{.Client.Version}}') != 20.* ]]; then
    echo 'skipped: this client has no BuildKit'
    continue
  fi
  report_call "build $kit" sh -c "DOCKER_BUILDKIT=$kit $docker build -q --no-cache -t built $work/context 2>/dev/null | wc -w"
  report_call "builder $kit" sh -c "DOCKER_BUILDKIT=$kit $docker build -t built $work/context 2>&1 | grep -q '\[internal\]' && echo BuildKit || echo classic"
  report_call "built $kit" docker run --rm --network none built cat /sum
  # On a busy machine, BuildKit sometimes cancels a build from standard input, also without the proxy.
  report_call "build of input $kit" sh -c "for _ in 1 2 3 4 5; do
    tar -cC $work/context . | DOCKER_BUILDKIT=$kit $docker build --no-cache -t built - >/dev/null 2>&1 && exit; done"
  report_call "build fails $kit" sh -c "DOCKER_BUILDKIT=$kit $docker build --no-cache --force-rm -f $work/context/broken $work/context >/dev/null 2>&1"
  quietly docker rmi built
  quietly docker image prune -f
done
report_call 'prune builds' sh -c 'docker builder prune -af 2>/dev/null | tail -n 1 | cut -d: -f1'
report_call prune docker container prune -f
