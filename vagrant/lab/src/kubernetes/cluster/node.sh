# Configures and starts a node. nodes.rs has copied its programs, and sets $address, $nodes, $api_port, $registry and $sandbox.
set -eu
write() {
  mkdir -p "${1%/*}"
  cat > "$1"
}

tar -cC /var/tmp/packages usr | tar -xC / --skip-old-files
rm -r /var/tmp/packages

# The pods of the node 10.77.0.N are in 10.244.N.0/24.
write /etc/cni/net.d/10-bridge.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{
  "type": "bridge", "isDefaultGateway": true, "hairpinMode": true,
  "ipam": {"type": "host-local", "subnet": "10.244.${address##*.}.0/24", "dataDir": "/run/cni"}
}]}
END
{
  # The machines have no default route, and kube-proxy's rules see only packets that have a route.
  echo "route replace 10.0.0.0/24 dev $(ip -brief address show to "$address" | cut -d' ' -f1)"
  echo "address replace 10.77.1.1/32 dev lo"
  for node in $nodes; do
    [ "$node" = "$address" ] || echo "route replace 10.244.${node##*.}.0/24 via $node"
  done
} > /etc/kubernetes/routes
write /etc/systemd/system/pod-network.service <<END
[Unit]
After=network.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=modprobe -a br_netfilter overlay loop nf_conntrack
ExecStart=sysctl net.ipv4.ip_forward=1
ExecStart=ip -batch /etc/kubernetes/routes
END

# This is the endpoint of the Service "kubernetes". SSH forwards the API server only to loopback.
write /etc/systemd/system/api-server.socket <<END
[Socket]
ListenStream=10.77.1.1:6443
FreeBind=yes
END
write /etc/systemd/system/api-server.service <<END
[Service]
ExecStart=/usr/lib/systemd/systemd-socket-proxyd 127.0.0.1:$api_port
END

# Statistics are collected rarely, here and by kubelet, because they would keep an emulated machine busy.
write /etc/containerd/config.toml <<END
version = 3
[plugins.'io.containerd.cri.v1.images']
pinned_images.sandbox = '$sandbox'
registry.config_path = '/etc/containerd/certs.d'
[plugins.'io.containerd.cri.v1.runtime']
stats_collect_period = '10m'
cni.use_internal_loopback = true
END
echo "server = 'http://$registry'" | write /etc/containerd/certs.d/_default/hosts.toml
write /etc/systemd/system/containerd.service <<END
[Unit]
After=pod-network.service
[Service]
Type=notify
Environment=GOGC=400
ExecStart=/usr/local/bin/containerd
Delegate=yes
KillMode=process
Restart=always
TimeoutStartSec=300
END

write /etc/systemd/system/kube-proxy.service <<END
[Unit]
After=pod-network.service
[Service]
Environment=GOGC=400
ExecStart=/usr/local/bin/kube-proxy --kubeconfig=/etc/kubernetes/kube-proxy.conf --proxy-mode=nftables --cluster-cidr=10.244.0.0/16
Restart=always
RestartSec=10
END

write /etc/kubernetes/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
clusterDNS: [10.0.0.10]
clusterDomain: cluster.local
resolvConf: ""
makeIPTablesUtilChains: false
shutdownGracePeriod: 60s
shutdownGracePeriodCriticalPods: 30s
# Only the API server connects, through SSH and without a certificate.
address: 127.0.0.1
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
# These need statistics.
evictionHard: {}
localStorageCapacityIsolation: false
containerLogMonitorInterval: 10m
END
write /etc/systemd/system/kubelet.service <<END
[Unit]
Wants=api-server.socket containerd.service kube-proxy.service pod-network.service systemd-logind.service
After=containerd.service systemd-logind.service zvolt-lab-pool.service
[Service]
Environment=GOGC=400
ExecStart=/usr/local/bin/kubelet --config=/etc/kubernetes/kubelet.yaml --kubeconfig=/etc/kubernetes/kubelet.conf \
  --node-ip=$address --housekeeping-interval=10m --v=2
Restart=always
RestartSec=10
[Install]
WantedBy=multi-user.target
END

# kubelet learns of a shutdown from logind.
printf '[Login]\nInhibitDelayMaxSec=60\n' | write /etc/systemd/logind.conf.d/kubelet.conf
systemctl unmask --quiet --no-reload dbus.socket dbus.service systemd-logind.service
systemctl enable --quiet --now kubelet
sync
