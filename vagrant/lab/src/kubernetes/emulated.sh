# Makes an emulated machine switch between tasks less often, also after a power cut. Each switch empties the emulator's caches, and
# Linux's usual time slice ends before they are full again. Three machines on two cores then fall behind even without a fault.
set -e
[ "$(systemd-detect-virt)" = qemu ] || exit 0
cat > /etc/long-slices.sh <<'END'
mountpoint -q /sys/kernel/debug || mount -t debugfs none /sys/kernel/debug
echo 40000000 > /sys/kernel/debug/sched/base_slice_ns
echo NO_WAKEUP_PREEMPTION > /sys/kernel/debug/sched/features
END
sh -e /etc/long-slices.sh
mkdir -p /etc/systemd/system/kubelet.service.d
cat > /etc/systemd/system/kubelet.service.d/emulated.conf <<'END'
[Service]
ExecStartPre=sh -e /etc/long-slices.sh
TimerSlackNSec=20ms
END
systemctl daemon-reload
