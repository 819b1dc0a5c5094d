# What the project's Vagrantfiles share: the box, how machines run, their addresses, and the driver.

require "json"
require "vagrant/util/env"

module Lab
  PROJECT = File.expand_path("../..", __dir__)
  TARGET = ENV.fetch("CARGO_TARGET_DIR", File.join(PROJECT, "target"))
  # `cargo lab box` writes these.
  BOX = Dir[File.join(TARGET, "box", "zvolt-*.box")].max_by { |file| File.mtime(file) }
  ACCELERATOR = File.join(TARGET, "box", "accelerator.json")
  # Without these features, emulated machines are faster. It is the same CPU as in the lab (accelerator.rs).
  EMULATED_CPU = "max,la57=off,erms=off,fsrm=off"

  module_function

  # Chooses the box, and how libvirt runs it.
  def configure(config)
    if ENV["ZVOLT_BOX"] || BOX.nil?
      config.vm.box = ENV.fetch("ZVOLT_BOX", "debian/trixie64")
    else
      config.vm.box = File.basename(BOX, ".box")
      config.vm.box_url = "file://#{BOX}"
    end
    config.vm.box_check_update = false
    config.vm.boot_timeout = 1200
    # kubelet stops its pods first, and a storage host waits for its nodes.
    config.vm.graceful_halt_timeout = 300
    config.vm.synced_folder ".", "/vagrant", disabled: true
    config.vm.provider("libvirt") { |libvirt| accelerate(libvirt) }
    # A file provisioner would want the program to exist before it is built.
    config.trigger.after(:up, :provision) do |trigger|
      trigger.name = "zvolt"
      trigger.info = "Copying the driver to the machine"
      trigger.ruby { |_, machine| install_driver(machine) }
    end
  end

  # A machine with an address on the private network that ends with `number`. Without `cpus`, it depends on the accelerator.
  def machine(config, name, number:, memory: 2048, cpus: nil, pool: false)
    mac = format("52:54:00:77:00:%02x", number)
    config.vm.define(name) do |machine|
      # Vagrant can give a card only one address, so machine.sh does it.
      machine.vm.network "private_network", ip: "10.77.0.#{number}", mac: mac.delete(":"), auto_config: false,
                                            libvirt__dhcp_enabled: false, libvirt__forward_mode: "none"
      machine.vm.provider "libvirt" do |libvirt|
        libvirt.memory = memory
        libvirt.cpus = cpus if cpus
        libvirt.storage :file, size: "8G", bus: "virtio" if pool
      end
      provision_stock_box(machine) unless config.vm.box.start_with?("zvolt-")
      machine.vm.provision "machine", type: "shell", path: File.join(__dir__, "machine.sh"), args: [name, number, mac]
    end
  end

  def accelerate(libvirt)
    kind, cpu = accelerator
    is_emulated = kind != "kvm"
    libvirt.driver = is_emulated ? "qemu" : "kvm"
    # Emulated CPUs hold each other up. So each machine has one, and boots before the next one is started.
    libvirt.cpus = is_emulated ? 1 : 2
    ENV["VAGRANT_NO_PARALLEL"] = "1" if is_emulated
    # Without room for a second CPU, QEMU leaves out memory barriers, and a disk can stop for good (machine.rs).
    %w[-smp sockets=2,maxcpus=2].each { |word| libvirt.qemuargs value: word } if is_emulated
    # The plugin cannot switch off single features of these CPUs. QEMU takes the last of several such options.
    libvirt.qemuargs value: "-cpu"
    libvirt.qemuargs value: cpu
    libvirt.graphics_type = "none"
    libvirt.random model: "random"
  end

  # What runs the machines, and their CPU. /dev/kvm may exist and not work, which `cargo lab box` has tried.
  def accelerator
    found = File.exist?(ACCELERATOR) ? JSON.parse(File.read(ACCELERATOR)) : {}
    kind = ENV["ZVOLT_LAB_ACCEL"] || found["kind"] || (File.exist?("/dev/kvm") ? "kvm" : "tcg")
    [kind, kind == "kvm" ? found.fetch("cpu", "host") : EMULATED_CPU]
  end

  # The lab's own box has all this already.
  def provision_stock_box(machine)
    scripts = "/var/tmp/provision"
    machine.vm.provision "file", source: File.join(PROJECT, "vagrant/provision"), destination: scripts
    # Installs the newest kernel, and builds ZFS for it.
    machine.vm.provision "packages", type: "shell", inline: "sh #{scripts}/packages.sh", reboot: true
    machine.vm.provision "configure", type: "shell", inline: <<~SHELL
      set -eu
      sh #{scripts}/configure.sh
      systemctl daemon-reload
      systemctl restart systemd-modules-load ssh
      [ ! -e /dev/vdb ] || systemctl start zvolt-lab-pool
    SHELL
  end

  # The driver of `cargo lab box`. People with a stock box may have none, and build it here.
  def driver
    program = File.join(TARGET, "box/zvolt")
    return program if File.exist?(program)

    run(*%w[cargo build --release --locked --package zvolt])
    File.join(TARGET, "release/zvolt")
  end

  def install_driver(machine)
    machine.communicate.upload(driver, "/tmp/zvolt")
    machine.communicate.sudo("install -m 755 /tmp/zvolt /usr/local/bin/zvolt && rm /tmp/zvolt")
  end

  # Runs a command on this host, without the libraries and variables that Vagrant has for itself.
  def run(*command)
    is_done = Vagrant::Util::Env.with_original_env do
      # If `cargo lab` has started Vagrant, these would make Cargo build again.
      ENV.delete_if { |name, _| name.start_with?("CARGO_PKG_", "CARGO_MANIFEST_") }
      system(*command, chdir: PROJECT)
    end
    raise Failed, "`#{command.grep(String).join(' ')}` failed on this host: see its output above" unless is_done
  end

  # An error that Vagrant shows without a stack trace.
  class Failed < Vagrant::Errors::VagrantError
    def initialize(text)
      @text = text
      super()
    end

    def error_message
      @text
    end
  end
end
