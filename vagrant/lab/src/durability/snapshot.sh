# Runs $count on a clone of $dataset. A snapshot would not do, because its journal could not be replayed.
clone=${dataset%%/*}/check-${dataset##*/}
folder=/run/check-${dataset##*/}
zfs snapshot "$dataset@check" && zfs clone "$dataset@check" "$clone" && mkdir -p "$folder" || exit
# The mount has a namespace of its own, so that no container can keep a copy of it.
count_on() { unshare --mount sh -c "mount $* $folder && $count $folder"; }
if [[ $dataset == */fs/* ]]; then
  count_on -i -t zfs "$clone"
else
  device=/dev/zvol/$clone
  udevadm wait --timeout=120 "$device" && case $(blkid -p -o value -s TYPE "$device") in
    xfs) count_on -o nouuid "$device" ;;
    ext4) count_on "$device" ;;
    *) $count "$device" ;;
  esac
fi
status=$?
rmdir "$folder"
# udev may still have the device open.
for _ in {1..60}; do zfs destroy -R "$dataset@check" && exit $status; sleep 1; done
exit 1
