//! Checks that a machine meets the driver's requirements before it starts serving (rule 13 in docs/architecture.md). Every finding includes
//! a remedy.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use caps::{CapSet, Capability};
use rustix::fs::{Access, access};

use crate::error::SysError;
use crate::{module, mount};

/// The root directory of kubelet, unless it runs with another `--root-dir`.
pub const KUBELET_DIR: &str = "/var/lib/kubelet";

/// How bad a finding is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// It works, but not as well or as safely as it could.
    Warning,
    /// Something does not work.
    Fault,
}

/// A problem with this machine. The checks in this module report only faults, each of which stops the driver from serving.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// A stable name: `module.nvme_tcp`, `dev.private`, `propagation`, `fabrics`, `configfs`, …
    pub check: &'static str,
    /// How bad it is.
    pub severity: Severity,
    /// What is wrong.
    pub problem: String,
    /// What does not work because of it.
    pub harm: &'static str,
    /// The commands to run or the settings to change, one in each line.
    pub remedy: String,
}

impl Finding {
    /// A finding of [`Severity::Fault`].
    pub fn fault(
        check: &'static str,
        problem: impl Into<String>,
        harm: &'static str,
        remedy: impl Into<String>,
    ) -> Self {
        Self {
            check,
            severity: Severity::Fault,
            problem: problem.into(),
            harm,
            remedy: remedy.into(),
        }
    }

    /// A finding of [`Severity::Warning`].
    pub fn warning(
        check: &'static str,
        problem: impl Into<String>,
        harm: &'static str,
        remedy: impl Into<String>,
    ) -> Self {
        Self {
            severity: Severity::Warning,
            ..Self::fault(check, problem, harm, remedy)
        }
    }
}

/// The directories to check. `Default` uses the running machine's.
#[derive(Debug, Clone)]
pub struct Roots {
    /// `/sys`.
    pub sys: PathBuf,
    /// `/dev`.
    pub dev: PathBuf,
    /// `/proc`.
    pub proc: PathBuf,
    /// `/lib/modules`.
    pub modules: PathBuf,
}

impl Default for Roots {
    fn default() -> Self {
        Self {
            sys: "/sys".into(),
            dev: "/dev".into(),
            proc: "/proc".into(),
            modules: "/lib/modules".into(),
        }
    }
}

/// Checks a node that attaches volumes: module `nvme_tcp`, native multipath, `/dev/nvme-fabrics`, a
/// writable `/sys`, the `/dev` of the kernel, shared propagation of the kubelet directory,
/// `CAP_SYS_ADMIN`.
pub fn node(roots: &Roots, kubelet_dir: &Path) -> Vec<Finding> {
    let mut findings = Vec::new();
    findings.extend(check_module(roots, &NVME_TCP));
    findings.extend(check_multipath(roots));
    findings.extend(check_fabrics_device(roots));
    findings.extend(check_writable("sys", &roots.sys));
    findings.extend(check_dev(roots));
    findings.extend(check_propagation(
        roots,
        kubelet_dir,
        Path::new(KUBELET_DIR),
    ));
    findings.extend(check_capability());
    findings
}

/// Checks a storage host: modules `zfs`, `nvmet` and `nvmet_tcp`, a writable configfs tree of the
/// target, `/dev/zfs`, the `/dev` of the kernel, `CAP_SYS_ADMIN`.
pub fn agent(roots: &Roots) -> Vec<Finding> {
    let mut findings = Vec::new();
    let tree = roots.sys.join("kernel/config/nvmet");
    findings.extend(check_module(roots, &ZFS));
    // nvmet has no parameters, so when it is built in, only its configfs tree shows that it exists.
    if !tree.is_dir() {
        findings.extend(check_module(roots, &NVMET));
        findings.push(Finding::fault(
            "configfs",
            format!("{} does not exist", tree.display()),
            "no volume can be exported",
            "modprobe nvmet\nmount -t configfs none /sys/kernel/config\n\
             in a container: mount the host's /sys/kernel/config",
        ));
    } else {
        findings.extend(check_writable("configfs", &tree));
    }
    findings.extend(check_module(roots, &NVMET_TCP));
    if !roots.dev.join("zfs").exists() {
        findings.push(Finding::fault(
            "dev.zfs",
            format!("{} does not exist", roots.dev.join("zfs").display()),
            "no pool can be asked for anything",
            "modprobe zfs\nin a container: mount the host's /dev",
        ));
    }
    findings.extend(check_dev(roots));
    findings.extend(check_capability());
    findings
}

/// Asks the kernel to load the missing NVMe modules of a node. If that fails, [`node`] reports the module as missing.
pub fn load_node_modules(roots: &Roots) {
    load_missing(roots, &[NVME_TCP]);
    // Raw volumes use it where it exists. The first of them should not have to wait for modprobe.
    if !crate::dm::is_loaded(&roots.sys) {
        module::request("dm-mod");
    }
}

/// Asks the kernel to load the missing NVMe modules that [`agent`] checks for. We do not load ZFS, because the host does so before it
/// imports its pools.
pub fn load_agent_modules(roots: &Roots) {
    load_missing(roots, &[NVMET, NVMET_TCP]);
}

fn load_missing(roots: &Roots, modules: &[Module]) {
    for module in modules {
        if !module::is_present(&roots.sys, module.name) {
            module::request(module.name);
        }
    }
}

/// A kernel module that is needed.
struct Module {
    check: &'static str,
    /// The name as modprobe spells it.
    name: &'static str,
    harm: &'static str,
    /// The packages that contain it.
    package: &'static str,
}

/// Distributions put less common modules in a package of their own.
const EXTRA_MODULES: &str = "linux-modules-extra (Ubuntu), kernel-modules-extra (Fedora, RHEL)";

const NVME_TCP: Module = Module {
    check: "module.nvme_tcp",
    name: "nvme-tcp",
    harm: "no volume of another host can be attached",
    package: EXTRA_MODULES,
};

const ZFS: Module = Module {
    check: "module.zfs",
    name: "zfs",
    harm: "no pool can be imported",
    package: "zfs-dkms and this kernel's headers (Debian), kmod-zfs (RHEL)",
};

const NVMET: Module = Module {
    check: "module.nvmet",
    name: "nvmet",
    harm: "no volume can be exported",
    package: EXTRA_MODULES,
};

const NVMET_TCP: Module = Module {
    check: "module.nvmet_tcp",
    name: "nvmet-tcp",
    harm: "no other host can reach a volume",
    package: EXTRA_MODULES,
};

fn check_module(roots: &Roots, module: &Module) -> Option<Finding> {
    let Module {
        check,
        name,
        harm,
        package,
    } = *module;
    if module::is_present(&roots.sys, name) {
        return None;
    }
    let release = module::release(&roots.proc).unwrap_or_default();
    Some(
        match module::is_installed(&roots.modules.join(&release), name) {
            Some(false) => Finding::fault(
                check,
                format!("the kernel module {name} is not installed for Linux {release}"),
                harm,
                format!(
                    "reboot, if the kernel was upgraded since the last boot; else install\n{package}"
                ),
            ),
            _ => Finding::fault(
                check,
                format!("the kernel module {name} is not loaded"),
                harm,
                format!(
                    "modprobe {name}\necho {name} > /etc/modules-load.d/{name}.conf  # at every boot"
                ),
            ),
        },
    )
}

/// Opens `/dev/nvme-fabrics` as a connect does. Only a real open shows whether a container's device rules forbid it.
fn check_fabrics_device(roots: &Roots) -> Option<Finding> {
    let path = roots.dev.join("nvme-fabrics");
    let error = OpenOptions::new()
        .read(true)
        .write(true)
        .open(&path)
        .err()?;
    let remedy = match error.kind() {
        // The module was loaded without its device node; loading it again creates the node.
        ErrorKind::NotFound => {
            "modprobe -r nvme-tcp nvme-fabrics; modprobe nvme-tcp\nin a container: mount the host's /dev"
        }
        _ => "run as root, or privileged in a pod",
    };
    Some(Finding::fault(
        "fabrics",
        SysError::io("open", &path, &error).to_string(),
        "nothing can be connected",
        remedy,
    ))
}

/// The `/sys` of a container is mounted read-only unless the container is privileged.
fn check_writable(check: &'static str, path: &Path) -> Option<Finding> {
    let errno = access(path, Access::WRITE_OK).err()?;
    Some(Finding::fault(
        check,
        format!("{} cannot be written to: {errno}", path.display()),
        "the kernel cannot be told what to attach, detach or export",
        "run as root, or privileged in a pod, which mounts /sys for writing",
    ))
}

fn check_multipath(roots: &Roots) -> Option<Finding> {
    let off = match module::parameter(&roots.sys, "nvme_core", "multipath") {
        Ok(Some(value)) => value != "Y",
        // A kernel that cannot turn multipath off, such as that of RHEL 10, has no such parameter. But every kernel with native
        // multipath has `iopolicy` (drivers/nvme/host/multipath.c). If the module is missing, `check_module` reports that.
        Ok(None) => {
            let policy = module::parameter(&roots.sys, "nvme_core", "iopolicy");
            module::is_present(&roots.sys, "nvme_core") && !matches!(policy, Ok(Some(_)))
        }
        Err(_) => true,
    };
    off.then(|| {
        Finding::fault(
            "multipath",
            "native NVMe multipath is off",
            "a lost connection takes the block device with it, and what is mounted from it",
            "boot with nvme_core.multipath=Y, on a kernel with CONFIG_NVME_MULTIPATH",
        )
    })
}

/// Devices that the kernel creates later never appear in the private `/dev` of a container.
fn check_dev(roots: &Roots) -> Option<Finding> {
    let problem = match mount::fs_type(&roots.proc, &roots.dev) {
        Ok(found) if found == "devtmpfs" => return None,
        Ok(found) => format!(
            "{} is on {found}, not the kernel's devtmpfs",
            roots.dev.display()
        ),
        Err(error) => error.to_string(),
    };
    Some(Finding::fault(
        "dev.private",
        problem,
        "new block devices never appear in it",
        "run on the host, or mount its /dev into the container (hostPath /dev)",
    ))
}

/// Creates the kubelet directory if it is the default, [`KUBELET_DIR`], with kubelet's own mode (0750). Volumes are mounted below it, so a
/// machine without kubelet needs it too. We never create a custom directory, because a missing one may be a configuration mistake.
pub fn make_kubelet_dir(kubelet_dir: &Path) -> Result<(), SysError> {
    make_default_dir(kubelet_dir, Path::new(KUBELET_DIR))
}

fn make_default_dir(kubelet_dir: &Path, default_dir: &Path) -> Result<(), SysError> {
    if !is_missing_default(kubelet_dir, default_dir) {
        return Ok(());
    }
    match DirBuilder::new().mode(0o750).create(default_dir) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => {
            Err(SysError::io("mkdir", default_dir, &error))
        }
        _ => Ok(()), // kubelet may have created it first
    }
}

/// Whether the kubelet directory is the default one and does not exist. A dangling symbolic link
/// counts as existing.
fn is_missing_default(kubelet_dir: &Path, default_dir: &Path) -> bool {
    let is_missing = || {
        fs::symlink_metadata(default_dir).is_err_and(|error| error.kind() == ErrorKind::NotFound)
    };
    kubelet_dir == default_dir && is_missing()
}

fn check_propagation(roots: &Roots, kubelet_dir: &Path, default_dir: &Path) -> Option<Finding> {
    const CHECK: &str = "propagation";
    const HARM: &str = "what is mounted below it stays unseen by the host and by every pod";
    let dir = kubelet_dir.display();
    // A directory that is still to be created will be on the mount of its parent.
    let path_to_check = match is_missing_default(kubelet_dir, default_dir) {
        true => kubelet_dir.parent().unwrap_or(kubelet_dir),
        false => kubelet_dir,
    };
    match mount::is_shared(&roots.proc, path_to_check) {
        Ok(true) => None,
        Ok(false) => Some(Finding::fault(
            CHECK,
            format!("{dir} lies on a mount without shared propagation"),
            HARM,
            format!(
                "mount --make-rshared $(findmnt -n -o TARGET -T {})\nin a pod: mount {dir}, with mountPropagation: \
                 Bidirectional",
                path_to_check.display()
            ),
        )),
        Err(error) => Some(Finding::fault(
            CHECK,
            error.to_string(),
            HARM,
            "name the directory that kubelet runs with (--root-dir): --kubelet-dir\nin a pod: mount it",
        )),
    }
}

fn check_capability() -> Option<Finding> {
    let has = caps::has_cap(None, CapSet::Effective, Capability::CAP_SYS_ADMIN).unwrap_or(false);
    (!has).then(|| {
        Finding::fault(
            "capability",
            "this process lacks CAP_SYS_ADMIN",
            "nothing can be mounted, connected or exported",
            "run as root, or privileged in a pod",
        )
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// A fake machine with a single mount, which contains both `/dev` and the kubelet directory.
    struct Machine(tempfile::TempDir);

    fn mount_id(path: &Path) -> u64 {
        use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
        let seen = statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID).expect("statx");
        seen.stx_mnt_id
    }

    impl Machine {
        fn new(dev_type: &str, kubelet: &str) -> Self {
            let machine = Self(tempfile::tempdir().expect("a directory"));
            let root = machine.0.path().canonicalize().expect("a path");
            for dir in [
                "sys/module/nvme_core/parameters",
                "dev",
                "proc/self",
                "proc/sys/kernel",
                "modules",
                "kubelet",
            ] {
                fs::create_dir_all(root.join(dir)).expect("mkdir");
            }
            fs::write(
                root.join("sys/module/nvme_core/parameters/multipath"),
                "Y\n",
            )
            .expect("write");
            let id = mount_id(&root);
            let table = format!("{id} 0 8:1 / / rw {kubelet}- {dev_type} none rw\n");
            fs::write(root.join("proc/self/mountinfo"), table).expect("write");
            machine
        }

        fn with(self, path: &str) -> Self {
            let path = self.0.path().join(path);
            if path.starts_with(self.0.path().join("dev")) {
                fs::write(path, "").expect("write");
            } else {
                fs::create_dir_all(path).expect("mkdir");
            }
            self
        }

        fn roots(&self) -> Roots {
            Roots {
                sys: self.0.path().join("sys"),
                dev: self.0.path().join("dev"),
                proc: self.0.path().join("proc"),
                modules: self.0.path().join("modules"),
            }
        }

        fn node(&self) -> Vec<String> {
            checks(node(&self.roots(), &self.0.path().join("kubelet")))
        }

        fn agent(&self) -> Vec<String> {
            checks(agent(&self.roots()))
        }
    }

    /// The names of the findings, except for the capability, which depends on who runs the test.
    fn checks(findings: Vec<Finding>) -> Vec<String> {
        for finding in &findings {
            assert!(
                !finding.problem.is_empty() && !finding.remedy.is_empty(),
                "{finding:?}"
            );
            assert_eq!(finding.severity, Severity::Fault, "{finding:?}");
        }
        let checks = findings.into_iter().map(|f| f.check.to_owned());
        checks.filter(|check| check != "capability").collect()
    }

    #[test]
    fn a_fit_machine_has_no_findings() {
        let machine = Machine::new("devtmpfs", "shared:3 ")
            .with("sys/module/nvme_tcp")
            .with("dev/nvme-fabrics");
        assert_eq!(machine.node(), Vec::<String>::new());
    }

    #[test]
    fn rule_13_each_fault_of_a_node_has_its_own_finding() {
        let fit = |dev, kubelet| {
            Machine::new(dev, kubelet)
                .with("sys/module/nvme_tcp")
                .with("dev/nvme-fabrics")
        };
        assert_eq!(fit("tmpfs", "shared:3 ").node(), ["dev.private"]);
        assert_eq!(fit("devtmpfs", "").node(), ["propagation"]);
        assert_eq!(
            Machine::new("devtmpfs", "shared:3 ").node(),
            ["module.nvme_tcp", "fabrics"]
        );
    }

    #[test]
    fn the_remedy_for_a_missing_module_depends_on_whether_it_is_installed() {
        let machine = Machine::new("devtmpfs", "shared:3 ").with("dev/nvme-fabrics");
        let remedy = || {
            let findings = node(&machine.roots(), &machine.0.path().join("kubelet"));
            let found = findings.iter().find(|f| f.check == "module.nvme_tcp");
            found.expect("a finding").remedy.clone()
        };
        let put =
            |path: &str, text: &str| fs::write(machine.0.path().join(path), text).expect("write");
        put("proc/sys/kernel/osrelease", "6.12.1-x\n");
        assert!(
            remedy().starts_with("modprobe nvme-tcp"),
            "nothing is known"
        );
        fs::create_dir(machine.0.path().join("modules/6.12.1-x")).expect("mkdir");
        put("modules/6.12.1-x/modules.dep", "kernel/a/other.ko.xz:\n");
        assert!(remedy().contains("install"), "{}", remedy());
        put(
            "modules/6.12.1-x/modules.dep",
            "kernel/a/nvme-tcp.ko.xz: kernel/b.ko\n",
        );
        assert!(remedy().starts_with("modprobe nvme-tcp"), "{}", remedy());
    }

    #[test]
    fn a_machine_without_native_multipath_is_unfit() {
        let machine = Machine::new("devtmpfs", "shared:3 ")
            .with("sys/module/nvme_tcp")
            .with("dev/nvme-fabrics");
        let parameter = machine
            .0
            .path()
            .join("sys/module/nvme_core/parameters/multipath");
        fs::write(&parameter, "N\n").expect("write");
        assert_eq!(machine.node(), ["multipath"]);
        fs::remove_file(&parameter).expect("unlink");
        assert_eq!(machine.node(), ["multipath"]);
    }

    #[test]
    fn a_kernel_that_always_has_multipath_is_fit() {
        let machine = Machine::new("devtmpfs", "shared:3 ")
            .with("sys/module/nvme_tcp")
            .with("dev/nvme-fabrics");
        let parameters = machine.0.path().join("sys/module/nvme_core/parameters");
        fs::write(parameters.join("iopolicy"), "numa\n").expect("write");
        fs::write(parameters.join("multipath"), "N\n").expect("write");
        assert_eq!(machine.node(), ["multipath"]);
        fs::remove_file(parameters.join("multipath")).expect("unlink");
        assert_eq!(machine.node(), Vec::<String>::new());
    }

    #[test]
    fn a_machine_without_the_kubelet_directory_is_unfit() {
        let machine = Machine::new("devtmpfs", "shared:3 ")
            .with("sys/module/nvme_tcp")
            .with("dev/nvme-fabrics");
        fs::remove_dir(machine.0.path().join("kubelet")).expect("rmdir");
        assert_eq!(machine.node(), ["propagation"]);
    }

    #[test]
    fn only_the_default_kubelet_directory_is_created() {
        for (propagation, is_fit) in [("shared:3 ", true), ("", false)] {
            let machine = Machine::new("devtmpfs", propagation);
            let default_dir = machine.0.path().join("kubelet");
            fs::remove_dir(&default_dir).expect("rmdir");
            let finding = |dir: &Path| check_propagation(&machine.roots(), dir, &default_dir);
            assert_eq!(finding(&default_dir).is_none(), is_fit, "{propagation}");
            let named = machine.0.path().join("named");
            assert!(finding(&named).is_some(), "a person's mistake");
            make_default_dir(&named, &default_dir).expect("nothing to do");
            assert!(!named.exists() && !default_dir.exists());
            for _ in 0..2 {
                make_default_dir(&default_dir, &default_dir).expect("mkdir");
            }
            let mode = fs::metadata(&default_dir)
                .expect("stat")
                .permissions()
                .mode();
            assert_eq!(mode & 0o777, 0o750);
            assert_eq!(finding(&default_dir).is_none(), is_fit, "{propagation}");
        }
    }

    #[test]
    fn a_dangling_link_as_kubelet_directory_is_unfit() {
        let machine = Machine::new("devtmpfs", "shared:3 ");
        let link = machine.0.path().join("link");
        std::os::unix::fs::symlink("nowhere", &link).expect("symlink");
        assert!(check_propagation(&machine.roots(), &link, &link).is_some());
        make_default_dir(&link, &link).expect("left alone");
        assert!(!link.exists());
    }

    #[test]
    fn each_fault_of_a_storage_host_has_its_own_finding() {
        let machine = Machine::new("devtmpfs", "");
        assert_eq!(
            machine.agent(),
            [
                "module.zfs",
                "module.nvmet",
                "configfs",
                "module.nvmet_tcp",
                "dev.zfs"
            ]
        );
        let machine = machine
            .with("sys/module/zfs")
            .with("sys/module/nvmet_tcp")
            .with("sys/kernel/config/nvmet")
            .with("dev/zfs");
        // There is no `sys/module/nvmet`, as with a built-in nvmet. Its configfs tree is enough.
        assert_eq!(machine.agent(), Vec::<String>::new());
    }
}
