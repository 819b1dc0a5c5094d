# The clients that use volumes of the storage host: `zvolt node` as a CSI plugin for Nomad. docs/packages.md explains the installation.

variable "storage_host" {
  type        = string
  description = "Name of the Nomad client that has the pools. It needs no second plugin."
}

variable "data_dir" {
  type        = string
  description = "data_dir of the Nomad clients."
  default     = "/opt/nomad/data"
}

job "zvolt-node" {
  type = "system"

  constraint {
    attribute = "${node.unique.name}"
    operator  = "!="
    value     = var.storage_host
  }

  group "zvolt" {
    # By default, Nomad gives up on a task that has failed three times. Without its plugin, no volume can come to or leave a client.
    restart {
      attempts = 10
      interval = "5m"
      delay    = "15s"
      mode     = "delay"
    }

    task "node" {
      driver = "raw_exec"

      config {
        command = "/usr/local/bin/zvolt"
        args    = ["node", "--kubelet-dir", "${var.data_dir}/client/csi"]
      }

      csi_plugin {
        id   = "zvolt"
        type = "node"
        # Nomad maps this folder into a container. Here it is the folder itself.
        stage_publish_base_dir = "${var.data_dir}/client/csi/node/zvolt"
        # The plugin first examines the volumes that are attached. By default, Nomad would restart it after 30 s.
        health_timeout = "2m"
      }

      kill_timeout = "30s"

      resources {
        cpu    = 100
        memory = 128
      }
    }
  }
}
