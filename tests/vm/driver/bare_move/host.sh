# The steps of a storage host when a zvol moves in use. Each zvol is named after its namespace ID.
# The caller sets NQN, HOST_NQN, KEY and PORT.
set -eu

NVMET=/sys/kernel/config/nvmet
SUBSYSTEM=$NVMET/subsystems/$NQN
RECEIVER_PORT=$((PORT + 1))

# set_up ADDRESS FIRST_CONTROLLER_ID. A node refuses a second controller with the ID of the first.
set_up() {
  modprobe nvmet-tcp
  mountpoint -q /sys/kernel/config || mount -t configfs none /sys/kernel/config
  truncate -s 512M /var/tmp/moves.img
  zpool create -o cachefile=none -O mountpoint=none -O sync=always moves /var/tmp/moves.img
  mkdir "$SUBSYSTEM" "$NVMET/hosts/$HOST_NQN" "$NVMET/ports/$PORT"
  echo "$2" > "$SUBSYSTEM/attr_cntlid_min"
  echo "$KEY" > "$NVMET/hosts/$HOST_NQN/dhchap_key"
  ln -s "$NVMET/hosts/$HOST_NQN" "$SUBSYSTEM/allowed_hosts/"
  cd "$NVMET/ports/$PORT"
  echo tcp > addr_trtype
  echo ipv4 > addr_adrfam
  echo "$1" > addr_traddr
  echo "$PORT" > addr_trsvcid
  mkdir ana_groups/101 ana_groups/102
  ln -s "$SUBSYSTEM" subsystems/
  systemd-run -q -G -u moves-receiver systemd-socket-activate -l "$1:$RECEIVER_PORT" --inetd -a \
    sh -c 'zfs receive -s moves/1 && echo received'
}

tear_down() {
  set +e
  systemctl stop moves-receiver
  rm "$NVMET/ports/$PORT/subsystems/$NQN" "$SUBSYSTEM/allowed_hosts/$HOST_NQN"
  rmdir "$SUBSYSTEM"/namespaces/* "$SUBSYSTEM" "$NVMET/hosts/$HOST_NQN" "$NVMET/ports/$PORT"/ana_groups/10? "$NVMET/ports/$PORT"
  udevadm settle
  zpool destroy moves
  rm /var/tmp/moves.img
}

# create ID ENCRYPTION
create() {
  [ "$2" = off ] || set -- "$@" -o keyformat=passphrase -o pbkdf2iters=100000
  zfs create -s -V 64M -o "encryption=$2" "${@:3}" "moves/$1" <<< "$KEY"
}

# set_state ID ANA_STATE
set_state() {
  echo "$2" > "$NVMET/ports/$PORT/ana_groups/10$1/ana_state"
}

# add_namespace ID ANA_STATE. Its identifiers are the same on both hosts.
add_namespace() {
  [ "$(zfs get -Ho value keystatus "moves/$1")" != unavailable ] || zfs load-key "moves/$1" <<< "$KEY"
  udevadm wait --timeout 60 "/dev/zvol/moves/$1"
  set_state "$1" "$2"
  mkdir "$SUBSYSTEM/namespaces/$1"
  cd "$SUBSYSTEM/namespaces/$1"
  echo "/dev/zvol/moves/$1" > device_path
  echo "00000000-0000-4000-8000-00000000000$1" > device_uuid
  echo "10$1" > ana_grpid
  echo 1 > enable
}

# Makes the node queue its requests for namespace 1, and waits for those that have begun.
pause() {
  set_state 1 inaccessible
  echo 0 > "$SUBSYSTEM/namespaces/1/enable"
}

resume() {
  echo 1 > "$SUBSYSTEM/namespaces/1/enable"
  set_state 1 optimized
}

remove_namespace() {
  rmdir "$SUBSYSTEM/namespaces/1"
}

# send ADDRESS. Takes a snapshot of zvol 1, and sends what has changed since the one before.
send() {
  last=$(zfs list -Ho name -t snapshot -s createtxg moves/1 | tail -n 1)
  next=moves/1@$SRANDOM
  zfs snapshot "$next"
  exec 3<> "/dev/tcp/$1/$RECEIVER_PORT"
  zfs send --raw ${last:+-i "$last"} "$next" >&3
  grep -q received <&3
}
