#!/bin/bash
# Starts a real Kubernetes or a Docker engine in namespaces with no route out, and runs a command beside it.
#
#   lab.sh kubernetes|docker COMMAND...
#
# lab.py sets these variables:
#   STATE     a new folder for disks and logs, which is /run/lab inside
#   PROGRAMS  the folder of the programs, which is /run/programs inside
#   IMAGES    the archives of the images, one on each line
#   ZONES     the zone of each machine. The machines are m1, m2 and so on, and `ip link set m2 down` cuts one off
#
# The command runs on the "hub", which has the control plane and every name below "example". All processes, mounts and
# links end with it. Its kubectl is the user "team", who has no rights until the owner grants some.
set -euo pipefail
HUB=10.77.0.1
LAB=/run/lab
CONTROLLERS="cpu cpuacct cpuset memory devices freezer blkio pids"
APART=(setpriv --pdeathsig KILL unshare --mount --pid --uts --ipc --cgroup --kill-child --mount-proc)

await() {
    for _ in $(seq 300); do
        "$@" > /dev/null 2>&1 && return
        sleep 1
    done
    echo "gave up on: $*" >&2
    exit 2
}

daemon() {
    "$@" > "$STATE/log/$(hostname)-$1" 2>&1 &
}

# Prints the path of a control group below the present one, whose limits therefore still hold.
child_group() {
    echo "/sys/fs/cgroup/$1$(sed -n "s/^[0-9]*:$1://p" /proc/self/cgroup)/$2"
}

enter_groups() {
    for controller in $CONTROLLERS; do
        group=$(child_group "$controller" "$1")
        mkdir "$group"
        case $controller in
            cpuset) for file in cpuset.cpus cpuset.mems; do cat "$group/../$file" > "$group/$file"; done ;;
            # Otherwise all its processes together would get the share of one on a busy machine.
            cpu) echo 6144 > "$group/cpu.shares" ;;
        esac
        echo $BASHPID > "$group/cgroup.procs"
    done
}

# Gives a machine its own folders and control groups, and makes the kernel's global settings read-only.
isolate() {
    hostname "$1"
    ip link set lo up
    echo 1 > /proc/sys/net/ipv4/ip_forward
    mount -t tmpfs tmpfs /run
    for part in vm kernel fs; do mount --bind -o ro /proc/sys/$part /proc/sys/$part; done
    umount --lazy /sys
    mount -t sysfs -o ro sysfs /sys
    mount -t tmpfs tmpfs /sys/fs/cgroup
    for name in $CONTROLLERS; do mount --mkdir -t cgroup -o "$name" cgroup "/sys/fs/cgroup/$name"; done
    mount --mkdir --bind "$STATE" $LAB
    mount --mkdir --bind "$PROGRAMS" /run/programs
    for folder in /var/lib /var/log; do
        mkdir -p "$LAB/$1$folder"
        mount --bind "$LAB/$1$folder" $folder
    done
}

start_hub() {
    isolate hub
    for folder in /etc /opt; do
        mkdir $LAB/hub$folder{,.work}
        mount -t overlay -o "lowerdir=$folder,upperdir=$LAB/hub$folder,workdir=$LAB/hub$folder.work" overlay $folder
    done
    ip link add hub address 02:00:00:00:00:01 up type bridge
    ip address add $HUB/24 dev hub
    rm -f /etc/resolv.conf
    printf 'nameserver %s\nsearch cluster.local\noptions ndots:5\n' $HUB > /etc/resolv.conf
    echo "127.0.0.1 localhost hub" > /etc/hosts
    cat > $LAB/Corefile << END
. {
    bind $HUB
    template IN A example {
        answer "{{ .Name }} 60 IN A $HUB"
    }
    template ANY ANY example
    template ANY ANY {
        rcode NXDOMAIN
    }
}
END
}

start_docker() {
    mkdir -p "$DOCKER_CONFIG/cli-plugins"
    ln -s /run/programs/conda/bin/docker-compose "$DOCKER_CONFIG/cli-plugins"
    echo {} > docker.json
    daemon coredns
    libraries=/run/programs/usr/lib/x86_64-linux-gnu
    LD_LIBRARY_PATH=$libraries XTABLES_LIBDIR=$libraries/xtables daemon dockerd --config-file docker.json --group users
    await docker info
    while read -r image; do docker load --input "$image"; done <<< "$IMAGES"
}

# Unpacks the images once, for all machines. raftpay's also get the name that they would have in a registry.
unpack_images() {
    echo "version = 2" > images.toml
    daemon containerd --config images.toml --root $LAB/images
    await ctr version
    while read -r image; do ctr --namespace k8s.io images import "$image"; done <<< "$IMAGES"
    for name in $(ctr --namespace k8s.io images list --quiet | grep /raftpay:); do
        ctr --namespace k8s.io images tag "$name" "registry.example/${name##*/}"
    done
    kill $!
    wait $!
}

# Takes the name of a new user, its group, and the path of its kubeconfig.
add_user() {
    token=$(openssl rand -hex 16)
    echo "$token,$1,$1,$2" >> tokens
    cat > "$3" << END
current-context: lab
contexts: [{name: lab, context: {cluster: lab, user: lab}}]
clusters: [{name: lab, cluster: {server: "https://$HUB:6443", certificate-authority: $LAB/api.crt}}]
users: [{name: lab, user: {token: "$token"}}]
END
}

start_api_server() {
    add_user owner system:masters "$KUBECONFIG"
    add_user team teams $LAB/team.kubeconfig
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=api \
        -addext subjectAltName=IP:$HUB -keyout api.key -out api.crt
    cat > admission.yaml << END
apiVersion: apiserver.config.k8s.io/v1
kind: AdmissionConfiguration
plugins:
  - name: PodSecurity
    configuration:
      apiVersion: pod-security.admission.config.k8s.io/v1
      kind: PodSecurityConfiguration
      defaults: {enforce: restricted}
END
    daemon etcd --data-dir /run/etcd
    daemon kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address $HUB --watch-cache=false \
        --token-auth-file tokens --tls-cert-file api.crt --tls-private-key-file api.key \
        --service-account-issuer lab --service-account-key-file api.crt --service-account-signing-key-file api.key \
        --service-cluster-ip-range 10.79.0.0/24 --kubelet-preferred-address-types InternalIP \
        --admission-control-config-file admission.yaml --authorization-mode RBAC
    await kubectl get --raw /readyz
}

# Prints some volumes. Like a cloud's, they can move between machines, but stay in their zone.
volumes() {
    cat << END
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: ssd, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
END
    count=0
    for zone in $ZONES; do
        for _ in {1..8}; do
            mkdir -p disks/$((++count))
            cat << END
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: disk-$count}
spec:
  storageClassName: ssd
  capacity: {storage: 1Ti}
  accessModes: [ReadWriteOnce]
  local: {path: $LAB/disks/$count}
  nodeAffinity:
    required:
      nodeSelectorTerms: [{matchExpressions: [{key: topology.kubernetes.io/zone, operator: In, values: [$zone]}]}]
END
        done
    done
}

start_kubernetes() {
    unpack_images
    start_api_server
    number=0
    for zone in $ZONES; do
        machine=m$((++number))
        ip netns add $machine
        ip link add $machine master hub up type veth peer eth0 netns $machine
        ip route add 10.78.$number.0/24 via 10.77.0.1$number
        (
            enter_groups $machine
            exec nsenter --net=/run/netns/$machine unshare --mount --pid --uts --ipc --cgroup --fork --mount-proc \
                bash "$0" machine $number "$zone"
        ) &
    done
    alone=(--kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0)
    daemon kube-controller-manager "${alone[@]}" --flex-volume-plugin-dir /run/flex
    daemon kube-scheduler "${alone[@]}"
    # As kubeadm sets it up, the names of the cluster are not cached.
    printf 'cluster.local {\nbind %s\nkubernetes {\nkubeconfig %s lab\n}\n}\n' $HUB "$KUBECONFIG" >> Corefile
    daemon coredns
    volumes | kubectl create --validate=false --filename - > /dev/null
    for each in $(seq $number); do await kubectl wait --for=condition=Ready "node/m$each"; done
    ip route add 10.79.0.0/24 dev hub
    daemon kube-proxy --kubeconfig "$KUBECONFIG" --proxy-mode nftables --masquerade-all --conntrack-max-per-core 0 \
        --oom-score-adj 0 --hostname-override m1
    await kubectl get serviceaccount default
}

run_machine() {
    isolate "m$1"
    mount --make-rshared /
    cd "$LAB/m$1"
    cp --archive --link ../images var/lib/containerd
    (cd ../images && cp --parents --remove-destination ./*/*.db /var/lib/containerd)
    # Plain files show the kubelet the settings that it insists on.
    for setting in vm/overcommit_memory=1 kernel/panic=10 kernel/panic_on_oops=1; do
        echo "${setting#*=}" > "${setting#*/}"
        mount --bind "${setting#*/}" "/proc/sys/${setting%=*}"
    done
    ip address add "10.77.0.1$1/24" dev eth0
    ip link set eth0 up
    ip route add default via $HUB
    mkdir cni
    cat > cni/pods.conf << END
{"cniVersion": "0.4.0", "name": "pods", "type": "bridge", "isDefaultGateway": true,
 "ipam": {"type": "host-local", "subnet": "10.78.$1.0/24"}}
END
    cat > containerd.toml << END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "base:latest"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {bin_dir = "/run/programs/usr/lib/cni", conf_dir = "$PWD/cni"}
END
    cat > kubelet.yaml << END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
protectKernelDefaults: true
failSwapOn: false
oomScoreAdj: 0
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [$HUB]
clusterDomain: cluster.local
resolvConf: ""
makeIPTablesUtilChains: false
volumePluginDir: /run/flex
imageGCHighThresholdPercent: 100
evictionHard: {nodefs.available: 1Gi}
END
    daemon containerd --config containerd.toml
    await ctr version
    daemon kubelet --config kubelet.yaml --kubeconfig "$KUBECONFIG" --node-ip "10.77.0.1$1" \
        --node-labels "topology.kubernetes.io/zone=$2"
    wait
}

clean_up() {
    jobs -pr | xargs --no-run-if-empty kill -KILL
    for controller in $CONTROLLERS; do
        group=$(child_group "$controller" "raftpay-lab-$$")
        [ ! -d "$group" ] || await find "$group" -depth -type d -delete
    done
    rm -rf "$STATE/images" "$STATE"/*/var/lib
}

case $1 in
    kubernetes | docker)
        mkdir "$STATE" "$STATE/log"
        trap clean_up EXIT
        (
            enter_groups "raftpay-lab-$$"
            exec "${APART[@]}" --net bash "$0" hub "$@"
        ) &
        wait $!
        ;;
    hub)
        start_hub
        export PATH=/run/programs/usr/bin:/run/programs/usr/sbin:$PATH
        export HOME=$LAB KUBECONFIG=$LAB/owner.kubeconfig DOCKER_CONFIG=$LAB/docker
        (cd $LAB && "start_$2")
        # The shell stays, because process 1 must reap orphans.
        KUBECONFIG=$LAB/team.kubeconfig "${@:3}" &
        wait $!
        ;;
    machine) run_machine "$2" "$3" ;;
esac
