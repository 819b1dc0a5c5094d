#!/bin/bash
# precompile.sh COMPILER ARGUMENT...: compiles a file of ZFS, with a precompiled form of the header that it includes first.
#
# Half of the compiler's time goes to the kernel's headers. GCC takes a precompiled header only as the very first thing that it reads, so
# the files that Kbuild names by -include become a part of it. All headers are still read in the same order.
set -eu
source=${!#}
[[ $source == *.c ]] || exec "$@"

if [[ $(head -n 1 "$source") == '/* confdefs.h */' ]]; then
  # A probe of configure. All get the same name, so that they can share a header.
  header='<linux/module.h>'
  names=('-DKBUILD_MODNAME="probe"' -D__KBUILD_MODNAME=kmod_probe)
else
  header=$(sed -n '/^#/{s/^#include //p;q}' "$source")
  names=()
  # Other headers come first in too few files.
  [[ $header =~ ^'<sys/'(zfs_context|dmu|spa)'.h>'$ ]] || exec "$@"
fi

shared=() own=() text=
while (($# > 1)); do
  case $1 in
    -include) text+="#include \"$2\""$'\n' && shift ;;
    -o) own+=("$1" "$2") && shift ;;
    -c | -Wp,-M*) own+=("$1") ;;
    # It differs for each file, and ZFS does not use it.
    -DKBUILD_BASENAME=*) ;;
    -D*KBUILD_MODNAME=*) ((${#names[@]})) || shared+=("$1") ;;
    *) shared+=("$1") ;;
  esac
  shift
done
shared+=("${names[@]}")
text+="#include $header"

first=/tmp/precompiled-$(md5sum <<< "${shared[*]} $text" | cut -c -32).h
{
  flock 9
  if [[ ! -e $first ]]; then
    echo "$text" > "$first"
    # Without the precompiled form, GCC reads the text.
    "${shared[@]}" -x c-header "$first" || true
  fi
} 9> "$first.lock"
exec "${shared[@]}" -include "$first" "${own[@]}" "$source"
