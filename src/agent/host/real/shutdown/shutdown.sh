#!/bin/sh
# Written by zvolt's agent, and run by zvolt-shutdown.service.
#
#   check   fails if this host lacks a tool that `flush` needs
#   linger  at a power-off, keeps serving for a while, since the nodes may be shutting down too
#   flush   cuts all nodes off, and then flushes the zvols that have a write cache
#
# Nodes get no answer until an agent starts, and their pods wait. If a zvol is not flushed, its cache is treated as lost.
set -u
record=@RECORD@
lock=/run/zvolt/agent.lock
read -r boot < /proc/sys/kernel/random/boot_id

# The zvols of a pool that have a write cache in this host's memory.
cached_zvols() {
  zfs get -H -r -t volume -s local -o value,name "$record" "$1" | sed -n "s/^${boot}[[:space:]]//p"
}

# Kills the agent, which would otherwise link the subsystems again. This is safe at any moment, and it does nothing after the signal.
end_agent() {
  flock -n 9 && return
  read -r pid descriptor < "$lock"
  [ "/proc/$pid/fd/$descriptor" -ef "$lock" ] && kill -KILL "$pid"
  flock -w 10 9
}

# Ends all connections. First drops each port's replies, because a node that asks for an unlinked subsystem is rejected and stops
# reconnecting. The next agent removes this routing rule when it has linked all subsystems.
cut_off_nodes() {
  for port in /sys/kernel/config/nvmet/ports/*; do
    set -- "$port"/subsystems/@NQN_PREFIX@*
    [ -L "$1" ] && [ "$(cat "$port/addr_trtype")" = tcp ] || continue
    address=$(cat "$port/addr_traddr")
    case $address in *:*) family=-6 ;; *) family=-4 ;; esac
    number=$(cat "$port/addr_trsvcid")
    answer=$(LC_ALL=C ip $family rule add priority 1 from "${address%\%*}" ipproto tcp sport "$number" blackhole 2>&1) ||
      case $answer in *'File exists') ;; *) echo "$answer" >&2; return 1 ;; esac
    rm -f "$@" || return
  done
}

is_connected() {
  [ -n "$(ss -Htn state established "sport = :$1")" ]
}

# Whether anybody is connected to a port that exports a volume.
has_nodes() {
  for port in /sys/kernel/config/nvmet/ports/*; do
    set -- "$port"/subsystems/@NQN_PREFIX@*/namespaces/*
    [ -e "$1" ] && is_connected "$(cat "$port/addr_trsvcid")" && return
  done
  set -- /run/zvolt/nfs/*
  [ -e "$1" ] && is_connected 2049
}

# At a reboot, nodes can wait for the host instead.
linger() {
  case $(systemctl list-jobs) in *poweroff.target* | *halt.target*) ;; *) return 0 ;; esac
  has_nodes && echo "serving until the nodes have disconnected"
  while has_nodes; do sleep 1; done
}

flush_pool() {
  # Another host has taken over this pool, and a write from here could destroy it.
  [ -e "/run/zvolt/lost/$1" ] && return
  [ -n "$(cached_zvols "$1")" ] || return 0
  end_agent
  flock /run/zvolt-shutdown sh "$0" cut-off || return
  # Setting the property is the flush: ZFS commits it together with all writes that it accepted earlier.
  cached_zvols "$1" | xargs -r -n 1 -P 32 zfs set "$record=@FLUSHED@" && echo "flushed the write-back volumes of pool $1"
}

case ${1:-} in
  check)
    for tool in zfs ip flock xargs sed; do
      command -v $tool > /dev/null || { echo "$tool is missing" >&2; exit 1; }
    done
    ;;
  linger) linger ;;
  cut-off) cut_off_nodes ;;
  flush)
    exec 9>> "$lock"
    # Flush all pools in parallel, because one may hang.
    for state in /proc/spl/kstat/zfs/*/state; do
      pool=${state%/state}
      case $(cat "$state" 2> /dev/null) in ONLINE | DEGRADED) flush_pool "${pool##*/}" & ;; esac
    done
    wait
    ;;
  *) echo "usage: $0 check | linger | flush" >&2; exit 2 ;;
esac
