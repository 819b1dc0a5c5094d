//! The driver on the lab's machines: starts, stops and kills it, and finds what it leaves behind.

use anyhow::{Context, Result, bail, ensure};
use zvolt_support::threads::in_parallel;

use crate::install::DRIVER;
use crate::orchestrator::Csi;
use crate::wait::Wait;
use crate::{Lab, Vm, quote};

/// The driver's socket on every machine.
pub const SOCKET: &str = "/run/zvolt/csi.sock";
/// The kubelet directory on every machine.
pub const KUBELET: &str = "/var/lib/kubelet";
/// The name of the storage host.
pub const STORAGE: &str = "storage0";
/// The folder of the embedded store on the storage host.
pub const STORE: &str = "/var/lib/zvolt";
/// The folder with a node's ticket for the standalone host.
pub const TICKETS: &str = "/etc/zvolt/tickets";
/// Where the storage host's files for nodes are kept while it must not know them.
const FORGOTTEN: &str = "/var/lib/zvolt-forgotten";
/// The folder with a folder for each share.
const SHARES: &str = "/run/zvolt/nfs";
/// The driver's systemd unit.
const UNIT: &str = "zvolt";
/// The unit and the socket of a node's driver on a machine that also has an agent.
const BESIDE_AGENT: (&str, &str) = ("zvolt-node", "/run/zvolt/node.sock");
/// The NQN of the agent's empty subsystem, which keeps the ports listening.
const EMPTY: &str = "nqn.2026-11.uk.co.randomvariable.csi.zfs.empty";
/// The beginning of the NQNs of subsystems for pooled volumes.
const POOLED: &str = "nqn.2026-11.uk.co.randomvariable.csi.zfs.pool:";

/// What starts an agent in a mount namespace of its own, which ends with it, as that of a pod does. What it mounts reaches the host,
/// as it does from a pod's volumes with `mountPropagation: Bidirectional`. Unlike a pod, it also sees the host's other mounts, and
/// their unmounts must reach it. The options of systemd would not do: with them, no mount reaches the host.
const OWN_MOUNTS: &str = "unshare --mount --propagation unchanged ";

/// The driver on one machine.
#[derive(Debug, Clone)]
pub struct Member<'a> {
    vm: &'a Vm,
    arguments: String,
    /// The setting for keys, as `VARIABLE=value`. It is a variable, so that earlier releases can run in the driver's place.
    access: Option<String>,
    /// The machines to which it gives tickets.
    grantees: &'a [Vm],
    /// What stands before the driver's command: more options of systemd-run, or a program that runs it.
    prefix: String,
    unit: &'static str,
    socket: &'static str,
}

/// A volume's staging path.
pub fn staging_path(volume: &str) -> String {
    format!("{KUBELET}/plugins/kubernetes.io/csi/zvolt/{volume}/globalmount")
}

/// A pod's target path.
pub fn target_path(volume: &str, pod: &str) -> String {
    format!("{KUBELET}/pods/{pod}/volumes/kubernetes.io~csi/{volume}/mount")
}

impl<'a> Member<'a> {
    fn new(vm: &'a Vm, arguments: String) -> Self {
        Self {
            vm,
            arguments,
            access: None,
            grantees: &[],
            prefix: String::new(),
            unit: UNIT,
            socket: SOCKET,
        }
    }

    fn with_own_mounts(mut self) -> Self {
        self.prefix = OWN_MOUNTS.to_owned();
        self
    }

    /// The driver on the storage host: controller, agent and node in one process. It is closed.
    pub fn storage(lab: &'a Lab) -> Self {
        Self::standalone(lab, STORAGE)
    }

    /// Like [`Self::storage`], on any machine.
    pub fn standalone(lab: &'a Lab, name: &str) -> Self {
        let vm = lab.vm(name);
        let arguments = format!(
            "standalone --kubelet-dir {KUBELET} --node-id {} --store {STORE} --portal {}:4420 --portal [{}]:4420",
            vm.name(),
            vm.ipv4(),
            vm.ipv6()
        );
        let member = Self {
            grantees: lab.vms(),
            ..Self::new(vm, arguments)
        };
        member.with_own_mounts().with_access(Some("closed"))
    }

    /// The agent on a storage host of a cluster, with a kubeconfig file that is on the machine.
    pub fn agent(lab: &'a Lab, name: &str, namespace: &str, kubeconfig: &str) -> Self {
        let vm = lab.vm(name);
        let arguments = format!(
            "agent --namespace {namespace} --kubeconfig {kubeconfig} --node-id {} --portal {}:4420 --portal [{}]:4420",
            vm.name(),
            vm.ipv4(),
            vm.ipv6()
        );
        Self::new(vm, arguments).with_own_mounts()
    }

    /// The driver on a node.
    pub fn node(lab: &'a Lab, name: &str) -> Self {
        let vm = lab.vm(name);
        let arguments = format!("node --kubelet-dir {KUBELET} --node-id {}", vm.name());
        Self {
            access: Some(format!("ZVOLT_TICKETS={TICKETS}")),
            ..Self::new(vm, arguments)
        }
    }

    /// The same, with this value for `--access`, or without that option. For a node, `None` means without tickets.
    #[must_use]
    pub fn with_access(mut self, mode: Option<&str>) -> Self {
        self.access = mode.map(|mode| format!("ZVOLT_ACCESS={mode}"));
        self
    }

    /// The same, with more options on its command line.
    #[must_use]
    pub fn with_options(mut self, options: &str) -> Self {
        self.arguments.push_str(&format!(" {options}"));
        self
    }

    /// The same, with a portal at this address instead of the machine's usual IPv4 address.
    #[must_use]
    pub fn with_address(mut self, address: &str) -> Self {
        self.arguments = self.arguments.replace(self.vm.ipv4(), address);
        self
    }

    /// The same, which replaces all keys if they were made with another text.
    #[must_use]
    pub fn with_rotation(mut self, text: &str) -> Self {
        self.arguments
            .push_str(&format!(" --access-rotation={text}"));
        self
    }

    /// The same, which gets its tickets over the channel that the files in this folder describe.
    #[must_use]
    pub fn with_tickets_from(mut self, folder: &str) -> Self {
        self.access = Some(format!("ZVOLT_TICKETS_FROM={folder}"));
        self
    }

    /// The same, with a unit and a socket of its own, for a machine that also has an agent. Killing either driver kills both.
    #[must_use]
    pub fn beside_agent(mut self) -> Self {
        (self.unit, self.socket) = BESIDE_AGENT;
        self
    }

    /// The same, which learns of its admissions over the channel that the files in this folder describe.
    #[must_use]
    pub fn with_channel(mut self, folder: &str) -> Self {
        self.arguments.push_str(&format!(" --channel {folder}"));
        self
    }

    /// The same, which admits no node but this one and itself.
    #[must_use]
    pub fn admitting(mut self, node: &str) -> Self {
        self.arguments.push_str(&format!(" --consumer {node}"));
        self
    }

    /// The same, with at most so many pooled volumes in one subsystem.
    #[must_use]
    pub fn with_namespaces(mut self, most: u32) -> Self {
        self.arguments.push_str(&format!(" --namespaces {most}"));
        self
    }

    /// The same, which asks these portals for subsystems.
    #[must_use]
    pub fn discovering(mut self, portals: &[String]) -> Self {
        self.arguments
            .push_str(&format!(" --discover {}", portals.join(",")));
        self
    }

    /// The same, which asks the portals that the files in a folder list.
    #[must_use]
    pub fn discovering_from(mut self, folder: &str) -> Self {
        self.arguments
            .push_str(&format!(" --discover-from {folder}"));
        self
    }

    /// The same, with an address that moves with a pool, as `POOL=ADDRESS/PREFIX`.
    #[must_use]
    pub fn with_pool_address(mut self, address: &str) -> Self {
        self.arguments
            .push_str(&format!(" --pool-address {address}"));
        self
    }

    /// The same, whose nodes use all its portals.
    #[must_use]
    pub fn with_multipath(mut self) -> Self {
        self.arguments.push_str(" --multipath");
        self
    }

    /// The same, which takes over a pool whose host does not answer.
    #[must_use]
    pub fn taking_over(mut self) -> Self {
        self.arguments.push_str(" --take-over");
        self
    }

    /// The same, which reserves the disks of a pool before it imports it.
    #[must_use]
    pub fn reserving_disks(mut self) -> Self {
        self.arguments.push_str(" --reserve-disks");
        self
    }

    /// The same, in a network domain.
    #[must_use]
    pub fn in_domain(mut self, domain: &str) -> Self {
        self.arguments
            .push_str(&format!(" --network-domain {domain}"));
        self
    }

    /// The same, with keys from a server and from the files in a folder, which also has the file `token`.
    #[must_use]
    pub fn with_keys(mut self, server: &str, folder: &str) -> Self {
        self.arguments.push_str(&format!(
            " --openbao {server} --openbao-token-file {folder}/token --key-files {folder}"
        ));
        self
    }

    /// The same, with keys from the files in a folder only.
    #[must_use]
    pub fn with_key_files(mut self, folder: &str) -> Self {
        self.arguments.push_str(&format!(" --key-files {folder}"));
        self
    }

    /// The same, with the secrets of nodes in a folder, and with a port for TLS.
    #[must_use]
    pub fn with_node_secrets(mut self, folder: &str) -> Self {
        self.arguments
            .push_str(&format!(" --node-secrets {folder} --tls-port 4422"));
        self
    }

    /// The same, with this folder as its root, in which `/usr` and `/etc` are read-only. None of its mounts reaches the host.
    #[must_use]
    pub fn in_root(mut self, folder: &str) -> Self {
        self.prefix = format!(
            "-p RootDirectory={folder} -p MountAPIVFS=yes -p ReadOnlyPaths=+/usr -p ReadOnlyPaths=+/etc \
             -p BindPaths='{DRIVER} /dev /sys /run/zvolt {STORE} {KUBELET}' "
        );
        self
    }

    /// The same, started by another program, such as strace.
    #[must_use]
    pub fn run_by(mut self, program: &str) -> Self {
        self.prefix = format!("{}{program} ", self.prefix);
        self
    }

    /// The same in a PID namespace of its own, as with the workload isolation of Talos.
    #[must_use]
    pub fn isolated(mut self) -> Self {
        // The driver is not the main process of its unit then.
        self.prefix = format!(
            "--property=NotifyAccess=all --property=KillMode=control-group {OWN_MOUNTS}--pid --fork --mount-proc "
        );
        self
    }

    /// The machine.
    pub fn vm(&self) -> &'a Vm {
        self.vm
    }

    fn command(&self) -> String {
        format!(
            "{DRIVER} {} --endpoint unix://{}",
            self.arguments, self.socket
        )
    }

    /// Starts the driver and waits until it says that it is ready.
    pub fn start(&self) -> Result<()> {
        self.start_with(&[])
    }

    /// The same with variables in its environment.
    pub fn start_with(&self, environment: &[(&str, &str)]) -> Result<()> {
        let command = format!(
            "mkdir -p {KUBELET}/plugins {KUBELET}/pods {TICKETS}; {}; {} && \
             {{ [ ! -e {STORE}/access/key ] || [ -e {STORE}/access/node0.member ] || echo no members; }}",
            self.free_unit_name(),
            self.launch(environment)
        );
        let said = self.vm.ok(&command).with_context(|| {
            let log = self.log().unwrap_or_default();
            format!(
                "the driver on {} did not start; its log:\n{log}",
                self.vm.name()
            )
        })?;
        if said.contains("no members") && self.access.is_some() {
            let others = self
                .grantees
                .iter()
                .filter(|vm| vm.name() != self.vm.name());
            in_parallel(&others.collect::<Vec<_>>(), |node| self.grant(node))?;
        }
        Ok(())
    }

    /// The shell command that makes systemd forget the last driver's unit.
    ///
    /// A helper that waits for a hung pool outlives its driver. The package's units start all the same, but systemd keeps the name of a
    /// transient one until its cgroup is empty.
    fn free_unit_name(&self) -> String {
        let unit = &self.unit;
        format!(
            "systemctl reset-failed {unit} 2>/dev/null; left=$(cat /sys/fs/cgroup/system.slice/{unit}.service/cgroup.procs 2>/dev/null); \
             if [ -n \"$left\" ] && ! systemctl is-active --quiet {unit}; then \
               for pid in $left; do echo $pid > /sys/fs/cgroup/cgroup.procs; done; \
               timeout 20 sh -c 'while [ -e /run/systemd/transient/{unit}.service ]; do sleep 0.1; done'; \
             fi"
        )
    }

    /// Gives a node a ticket for this standalone host.
    pub fn grant(&self, node: &Vm) -> Result<()> {
        let ticket = quote(
            &self
                .vm
                .ok(&format!("{DRIVER} access grant {}", node.name()))?,
        );
        let file = format!("{TICKETS}/{}", self.vm.name());
        node.ok(&format!(
            "umask 077; mkdir -p {TICKETS} && echo {ticket} > {file} && sync {file}"
        ))
        .map(drop)
    }

    /// Makes this standalone host forget its other nodes until the next [`scrub`]. A change of keys would wait for each one that has used
    /// it before, although its driver is stopped.
    pub fn forget_nodes_except(&self, node: &str) -> Result<()> {
        let others = format!("find {STORE}/access -name '*.member' ! -name {node}.member");
        let script = format!(
            "[ ! -d {STORE}/access ] || {{ mkdir -p {FORGOTTEN} && {others} -exec mv -t {FORGOTTEN} {{}} +; }}"
        );
        self.vm.ok(&script).map(drop)
    }

    /// Waits until all nodes use the keys that this standalone host wants them to.
    pub fn wait_for_keys(&self) -> Result<()> {
        // The other gaps are those of the kernel, which stay.
        let gaps = format!(
            "grep -A1 -hE '\"(OldKeys|OldConnections|PoolKeys)\"' {STORE}/storagenodes/*.json"
        );
        self.vm.ok(&format!("for _ in $(seq 180); do {gaps} > /dev/null || exit 0; sleep 0.5; done; ! {gaps} >&2")).map(drop)
    }

    /// The shell command that starts the driver, and ends when it is ready.
    pub fn launch(&self, environment: &[(&str, &str)]) -> String {
        let environment: String = environment
            .iter()
            .map(|(k, v)| format!("--setenv={k}={v} "))
            .chain(
                self.access
                    .iter()
                    .map(|access| format!("--setenv={access} ")),
            )
            .collect();
        // A trim at a random moment would disturb the tests that count blocks or system calls.
        format!(
            "systemd-run --quiet --collect --unit={} --service-type=notify --property=TimeoutStartSec=300 \
             --property=KillMode=process --setenv=RUST_LOG=zvolt=debug --setenv=ZVOLT_TRIM_DELAY=86400 {environment}{}{}",
            self.unit,
            self.prefix,
            self.command()
        )
    }

    /// Stops the driver, and waits for its end.
    pub fn stop(&self) -> Result<()> {
        self.vm
            .ok(&format!("systemctl stop {} 2>/dev/null || true", self.unit))
            .map(drop)
    }

    /// Kills the driver, and waits for its end.
    pub fn kill(&self) -> Result<()> {
        // systemd may be busy, and kill it too late. pkill's status is 1 if there is no such process.
        self.vm.ok("pkill -KILL -x zvolt || [ $? -eq 1 ]")?;
        self.wait_dead()
    }

    /// Waits for the driver's end. If that takes too long, the error has its threads, and the tasks that hang in the kernel.
    pub fn wait_dead(&self) -> Result<()> {
        // pidwait returns as soon as there is no such process.
        let waited = self.vm.run("timeout 60 pidwait -x zvolt || [ $? -eq 1 ]")?;
        if waited.status == 0 {
            return Ok(());
        }
        // A thread that loops, or has missed the signal, is not in state D, so those of the driver are shown in any state.
        let hanging = self.vm.ok("driver=$(pgrep -xo zvolt); for task in /proc/[0-9]*/task/[0-9]*; do \
               [[ $task == /proc/$driver/* ]] || grep -qs '^State:.D' $task/status || continue; \
               echo $task $(grep -E '^(Name|State|SigPnd|SigBlk):' $task/status); sed 's/^/  /' $task/stack; \
             done; free -m; systemctl is-system-running || true; dmesg | tail -n 20")?;
        bail!(
            "the driver on {} does not end; its threads, tasks that hang in the kernel, memory, state and kernel log:\n{hanging}",
            self.vm.name()
        )
    }

    /// Whether the driver ends by itself within 20 s, as it does at a fault point.
    pub fn ends(&self) -> Result<bool> {
        let waited = self.vm.run("timeout 20 pidwait -x zvolt")?;
        match waited.status {
            0 | 1 => Ok(true),
            124 => Ok(false),
            status => bail!("pidwait ended with {status}: {}", waited.stderr.trim()),
        }
    }

    /// Whether the driver runs with these arguments, and is the program that is installed now.
    pub fn is_running_as_configured(&self) -> Result<bool> {
        let running = self.vm.run(&format!(
            "{{ read -r p < /sys/fs/cgroup/system.slice/{}.service/cgroup.procs; }} 2>/dev/null && \
             [[ /proc/$p/exe -ef {DRIVER} ]] && grep -qzF '{}' /proc/$p/environ && \
             mapfile -d '' -t words < /proc/$p/cmdline && echo \"${{words[*]}}\"",
            self.unit,
            self.access.as_deref().unwrap_or_default()
        ))?;
        Ok(running.status == 0 && running.stdout.trim() == self.command())
    }

    /// The end of the driver's log.
    pub fn log(&self) -> Result<String> {
        self.vm.ok(&format!(
            "journalctl --no-pager -o cat -u {} | tail -n 60",
            self.unit
        ))
    }

    /// Connects to the driver's socket.
    pub fn csi(&self) -> Result<Csi> {
        Csi::connect(&self.vm.forward(self.socket)?)
    }
}

/// What pooled volumes leave on purpose for the next volume, one line each: empty subsystems with their allowed hosts, and a
/// node's controllers for them. It stays until the agent starts again.
pub fn warm(vm: &Vm) -> Result<Vec<String>> {
    let script = format!(
        "cd /sys/kernel/config/nvmet/subsystems 2>/dev/null && for s in {POOLED}*; do \
           [ -e $s ] || continue; \
           [ -z \"$(ls $s/namespaces)\" ] || continue; \
           echo \"subsystem $s\"; ls $s/allowed_hosts | sed 's/^/host /'; \
         done; \
         cd /sys/class/nvme 2>/dev/null && for c in nvme*; do \
           grep -qs '^{POOLED}' $c/subsysnqn && echo \"controller $c\"; \
         done; true"
    );
    Ok(vm.ok(&script)?.lines().map(str::to_owned).collect())
}

/// Ends a node's connections for pooled volumes.
pub fn disconnect_pooled(vm: &Vm) -> Result<()> {
    let script = format!(
        "for c in /sys/class/nvme/nvme*; do \
           if grep -qs '^{POOLED}' $c/subsysnqn; then echo 1 > $c/delete_controller; fi; \
         done"
    );
    vm.ok(&script).map(drop)
}

/// What is left of volumes on a machine, one line each, with what is kept [`warm`].
pub fn leftovers(vm: &Vm) -> Result<Vec<String>> {
    // Mostly by the shell's builtins, because it takes long to start programs on emulated machines.
    let script = format!(
        "shopt -s nullglob globstar; \
         if [[ -e /dev/zfs ]]; then \
           while read -r d; do [[ $d =~ ^tank/(csi|.+/csi-[0-9a-f]+)/(block|fs|deleted|replicas)/ ]] && echo \"dataset $d\"; done \
             < <(zfs list -H -o name -r -t all tank 2>/dev/null); \
         fi; \
         cd /sys/kernel/config/nvmet 2>/dev/null && {{ \
           for s in subsystems/*; do [[ $s == */{EMPTY} ]] || echo \"subsystem ${{s#*/}}\"; done; \
           for n in subsystems/*/namespaces/*; do echo \"namespace ${{n#*/}}\"; done; \
           for h in hosts/*; do echo \"host ${{h#*/}}\"; done; }}; \
         for c in /sys/class/nvme/*; do \
           state=; read -r state 2>/dev/null < $c/state; \
           if [[ $state == deleting* ]]; then echo \"controller ${{c##*/}} in state deleting\"; \
           else echo \"controller ${{c##*/}}\"; fi; \
         done; \
         for d in /sys/block/nvme*; do [[ ${{d##*/}} =~ ^nvme[0-9]+n ]] && echo \"device ${{d##*/}}\"; done; \
         for d in /sys/block/dm-*/dm/name; do read -r n < $d; [[ $n == zvolt-* ]] && echo \"layer $n\"; done; \
         while read -r _ _ _ _ at _; do [[ $at == {KUBELET}/* ]] && echo \"mount $at\"; done < /proc/self/mountinfo; \
         for s in {SHARES}/*; do echo \"share $s\"; done; \
         for t in {KUBELET}/pods/**; do [[ -f $t || ${{t##*/}} == mount ]] && echo \"target $t\"; done; \
         for o in {STORE}/volumes/*json* {STORE}/snapshots/*json*; do echo \"object ${{o##*/}}\"; done; true"
    );
    Ok(vm.ok(&script)?.lines().map(str::to_owned).collect())
}

/// Fails if anything is left of volumes on these machines, except for what is kept [`warm`]. Waits while the agent still
/// tries to delete a zvol, which somebody, mostly udev, may have open, and while a kernel removes a controller.
pub fn assert_clean(lab: &Lab, names: &[&str]) -> Result<()> {
    let is_being_deleted =
        |line: &String| line.contains("/deleted/") || line.ends_with(" in state deleting");
    let is_pending = |left: &Vec<String>| !left.is_empty() && left.iter().all(is_being_deleted);
    let left = Wait::seconds(60).every_ms(500).repeat(
        || in_parallel(names, |name| unwanted(lab.vm(name))).map(|left| left.concat()),
        |left| left.as_ref().is_ok_and(is_pending),
    )?;
    ensure!(left.is_empty(), "left behind:\n{}", left.join("\n"));
    Ok(())
}

/// What is left on a machine and not kept [`warm`], with the machine's name in each line.
pub fn unwanted(vm: &Vm) -> Result<Vec<String>> {
    let mut lines = leftovers(vm)?;
    if !lines.is_empty() {
        let kept = warm(vm)?;
        lines.retain(|line| !kept.contains(line));
    }
    // The kernel removes a warm controller when a restarted agent has removed its subsystem. That can happen between the two lists.
    if lines.iter().any(|line| line.starts_with("controller ")) {
        let still_there = leftovers(vm)?;
        lines.retain(|line| still_there.iter().any(|now| now.starts_with(line)));
    }
    let name = vm.name();
    Ok(lines.into_iter().map(|l| format!("{name}: {l}")).collect())
}

/// The shell command that ends all NVMe connections of a node, so that no I/O waits for a path any longer.
pub const DISCONNECT_ALL: &str =
    "for c in /sys/class/nvme/nvme*; do [ -e $c ] && echo 1 > $c/delete_controller; done";

/// The shell command that removes every export from the kernel's NVMe target, as a reboot does.
pub const REMOVE_EXPORTS: &str = "cd /sys/kernel/config/nvmet 2>/dev/null && { \
       rm -f ports/*/subsystems/* subsystems/*/allowed_hosts/*; \
       for n in subsystems/*/namespaces/*; do [ -e $n ] && echo 0 > $n/enable; done; \
       rmdir subsystems/*/namespaces/* 2>/dev/null; rmdir subsystems/* ports/* hosts/* 2>/dev/null; \
       [ -z \"$(ls subsystems)\" ]; }";

/// The shell command that stops the kernel's NFS server, with the daemons that tests start for it, and unmounts what it served.
const STOP_NFS: &str = "if [ -e /proc/net/rpc/nfsd ]; then \
       systemctl stop other-nfsdcld other-mountd 2>/dev/null; \
       mountpoint -q /proc/fs/nfsd || mount -t nfsd nfsd /proc/fs/nfsd; \
       echo 0 > /proc/fs/nfsd/threads; umount /proc/fs/nfsd /run/zvolt/nfsd; \
       for s in /run/zvolt/nfs/*; do [ -e $s ] || continue; umount $s; rmdir $s; done; fi";

/// Kills the driver on a machine, and removes all volumes with their data. Tickets and keys stay valid.
pub fn scrub(vm: &Vm) -> Result<()> {
    let (beside, _) = BESIDE_AGENT;
    vm.ok(&format!(
        "systemctl kill -s KILL {UNIT} {beside} 2>/dev/null; timeout 20 pidwait -x zvolt; rm -f /run/records-*/run; \
         grep -F ' {KUBELET}/' /proc/self/mountinfo | cut -d' ' -f5 | sort -r | xargs -r -n1 umount -l; \
         {DISCONNECT_ALL}; \
         grep -hs ^zvolt- /sys/block/dm-*/dm/name | xargs -r -n1 dmsetup remove --deferred; \
         {REMOVE_EXPORTS}; {STOP_NFS}; \
         zfs list -H -o name -t snapshot -r tank 2>/dev/null | grep -F @copy. | xargs -r -n1 zfs release zvolt-copy 2>/dev/null; \
         zfs list -H -o name -r tank 2>/dev/null | grep -E '^tank/(csi|.+/csi-[0-9a-f]+)/(block|fs|deleted|replicas)/' | xargs -r -n1 zfs destroy -R 2>/dev/null; \
         mv {FORGOTTEN}/* {STORE}/access 2>/dev/null; \
         for f in {STORE}/*; do [ $f = {STORE}/access ] || set -- \"$@\" $f; done; \
         rm -rf \"$@\" {KUBELET}/pods {KUBELET}/plugins; mkdir -p {KUBELET}/plugins {KUBELET}/pods; true"
    ))?;
    Ok(())
}
