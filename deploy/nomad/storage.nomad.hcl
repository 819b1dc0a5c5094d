# The storage host: `zvolt standalone` as a CSI plugin for Nomad. docs/packages.md explains the installation.

variable "storage_host" {
  type        = string
  description = "Name of the Nomad client that has the pools."
}

variable "portal" {
  type        = string
  description = "Address and port at which other clients reach its volumes, such as 10.0.0.1:4420."
}

variable "data_dir" {
  type        = string
  description = "data_dir of the Nomad clients."
  default     = "/opt/nomad/data"
}

job "zvolt-storage" {
  type = "service"

  constraint {
    attribute = "${node.unique.name}"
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

    task "standalone" {
      # Without a container, the plugin sees the host's devices and mounts, and needs no image.
      driver = "raw_exec"

      config {
        command = "/usr/local/bin/zvolt"
        args    = ["standalone", "--portal", var.portal, "--kubelet-dir", "${var.data_dir}/client/csi"]
      }

      csi_plugin {
        id   = "zvolt"
        type = "monolith"
        # Nomad maps this folder into a container. Here it is the folder itself.
        stage_publish_base_dir = "${var.data_dir}/client/csi/monolith/zvolt"
        # The plugin answers only when it has restored all exports. By default, Nomad would restart it after 30 s.
        health_timeout = "10m"
      }

      # The plugin lets running calls end.
      kill_timeout = "30s"

      resources {
        cpu    = 200
        memory = 256
      }
    }
  }
}
