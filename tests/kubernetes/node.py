"""One real Kubernetes node, in namespaces and control groups of its own.

Its network has the loopback interface and a bridge for the pods, and no way out. It has no kube-proxy,
so `Dns` answers the name of a service with the addresses of its pods.
"""

import json
import os
import shlex
import shutil
import socket
import ssl
import struct
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from functools import partial
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/support"))
import harness

# An image has no ld.so.cache, so its libraries must be in the system's directory.
LDD = "LD_LIBRARY_PATH=/lib/$(uname -m)-linux-gnu ldd"
CONTROLLERS = ["cpu", "cpuacct", "cpuset", "memory", "devices", "freezer", "blkio", "pids", "systemd", "unified"]
PROGRAMS = ["kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet", "kubectl", "helm"]
PROGRAMS += ["etcd", "runc", "containerd", "ctr", "buildah", "ip", "openssl"]
BRIDGE = {4: "10.244.0.1", 6: "fd00:244::1"}
SUBNET = {4: "10.244.0.0/16", 6: "fd00:244::/64"}
API = "https://127.0.0.1:6443"
UNVERIFIED = ssl.create_default_context()
UNVERIFIED.check_hostname, UNVERIFIED.verify_mode = False, ssl.CERT_NONE

until = partial(harness.until, despite=(AssertionError, OSError), seconds=180, pause_max=0.3)


def sh(command, stdin=None, fails=False):
    done = subprocess.run(["bash", "-eo", "pipefail", "-c", command], input=stdin, capture_output=True, text=True, timeout=600, check=False)
    assert (done.returncode != 0) == fails, f"{command}\n{done.stdout}{done.stderr}"
    return done.stdout + done.stderr if fails else done.stdout


def items(kind):
    request = urllib.request.Request(f"{API}/api/v1/namespaces/test/{kind}", headers={"Authorization": "Bearer test"})
    with urllib.request.urlopen(request, context=UNVERIFIED, timeout=20) as answer:
        return json.load(answer)["items"]


def is_ready(pod):
    conditions = {each["type"]: each["status"] for each in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


def background(work):
    threading.Thread(target=work, daemon=True).start()


def lacks():
    """What this machine lacks to run a node."""
    needs = {name: shutil.which(name) for name in PROGRAMS}
    needs |= {"root": os.geteuid() == 0, "CNI_PATH": "CNI_PATH" in os.environ}
    needs["cgroup v1"] = all(os.access(f"/sys/fs/cgroup/{name}", os.W_OK) for name in CONTROLLERS)
    if all(needs.values()):
        needs["namespaces"] = subprocess.run(["unshare", "--net", "--pid", "--mount-proc", "--cgroup", "--fork", "true"], check=False).returncode == 0
    return [name for name, found in needs.items() if not found]


def enter():
    """Runs this program again in the namespaces, and exits with its code. Returns only in there."""
    if "KUBERNETES_TEST_DIRECTORY" in os.environ:
        return os.chdir(os.environ["KUBERNETES_TEST_DIRECTORY"])
    groups = []
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, names, path = line.split(":", 2)
        name = names.removeprefix("name=") or "unified"
        if name in CONTROLLERS:
            # Below our own groups, so that their limits still hold.
            groups.append(Path(f"/sys/fs/cgroup/{name}{path}/tollkeeper-test-{os.getpid()}"))
            groups[-1].mkdir()
            for file in ["cpuset.cpus", "cpuset.mems"] if name == "cpuset" else []:
                (groups[-1] / file).write_text((groups[-1].parent / file).read_text())
    moves = "".join(f"echo $$ >{group}/cgroup.procs; " for group in groups)
    unshare = "timeout -s KILL 3000 unshare --net --pid --mount-proc --uts --ipc --cgroup --kill-child"
    environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    with tempfile.TemporaryDirectory() as work:
        # The shell stays as process 1, and collects the processes that containers leave.
        program = shlex.quote(shlex.join([sys.executable, "-B", *sys.argv]) + "; exit $?")
        environment["KUBERNETES_TEST_DIRECTORY"] = work
        code = subprocess.run(["bash", "-c", f"{moves}exec {unshare} bash -c {program}"], env=environment, check=False).returncode
        for group in groups:
            until("the control group is empty", lambda group=group: not sh(f"find {group} -depth -type d -exec rmdir {{}} +"))
    sys.exit(code)


def start(command):
    harness.spawn(command.split(), Path(f"{command.split()[0]}.log"))


def use_ip_version(version):
    """New pods get only an address of this version."""
    ipam = {"type": "host-local", "ranges": [[{"subnet": SUBNET[version], "gateway": BRIDGE[version]}]]}
    plugins = [{"type": "bridge", "bridge": "pods", "ipam": ipam}]
    Path("cni/pods.conflist").write_text(json.dumps({"cniVersion": "0.4.0", "name": "pods", "plugins": plugins}))


def start_node():
    work = Path.cwd()
    sh(f"""
        hostname node; mkdir lib log cni pki
        ip link set lo up; ip link add pods address 02:00:00:00:00:01 up type bridge
        ip address add {BRIDGE[4]}/16 dev pods; ip address add {BRIDGE[6]}/64 dev pods nodad
        mount -t tmpfs none /sys/fs/cgroup
        for name in {" ".join(CONTROLLERS)}; do
            mkdir /sys/fs/cgroup/$name
            case $name in
            unified) mount -t cgroup2 none /sys/fs/cgroup/$name ;;
            systemd) mount -t cgroup -o none,name=systemd none /sys/fs/cgroup/$name ;;
            *) mount -t cgroup -o $name none /sys/fs/cgroup/$name ;;
            esac
        done
        mount --bind lib /var/lib; mount --bind log /var/log
        for folder in /run /usr/libexec; do mount -t tmpfs none $folder; done
        mount --make-rshared /
        # The kubelet insists on these values. It gets copies, and the machine's stay as they are.
        for pair in vm/overcommit_memory=1 kernel/panic=10 kernel/panic_on_oops=1; do
            copy=$(mktemp -p .); echo ${{pair#*=}} >$copy; mount --bind $copy /proc/sys/${{pair%=*}}
        done
        echo 127.0.0.1 localhost node >hosts; mount --bind hosts /etc/hosts
        openssl genrsa -out pki/accounts.key 2048; echo test,admin,1,system:masters >pki/tokens
    """)
    use_ip_version(4)
    Path("containerd.toml").write_text(f"""version = 2
        # The default is in /opt. A mount over that directory could hide this Python and the test's programs.
        [plugins."io.containerd.internal.v1.opt"]
        path = "{work}/opt"
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "localhost/pause:1"
        restrict_oom_score_adj = true
        disable_apparmor = true
        cni = {{ bin_dir = "{os.environ["CNI_PATH"]}", conf_dir = "{work}/cni" }}
    """)
    kubelet = {"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration", "address": "127.0.0.1"}
    kubelet |= {"authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}}, "authorization": {"mode": "AlwaysAllow"}}
    kubelet |= {"protectKernelDefaults": True, "makeIPTablesUtilChains": False, "oomScoreAdj": 0, "maxOpenFiles": 20000}
    kubelet |= {"imageGCHighThresholdPercent": 100, "evictionHard": {"memory.available": "1Mi"}, "syncFrequency": "10s"}
    kubelet |= {"clusterDNS": list(BRIDGE.values()), "clusterDomain": "cluster.local", "resolvConf": ""}
    Path("kubelet.json").write_text(json.dumps(kubelet))
    os.environ |= {"KUBECONFIG": f"{work}/kubeconfig", "KUBECACHEDIR": f"{work}/cache", "HOME": str(work)}
    sh(f"""
        kubectl config set-cluster test --server {API} --insecure-skip-tls-verify; kubectl config set-credentials test --token test
        kubectl config set-context test --cluster test --user test --namespace test; kubectl config use-context test
    """)
    start("containerd --config containerd.toml")
    start("etcd --data-dir /run/etcd --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379")
    start("""kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address 127.0.0.1 --advertise-address 127.0.0.1
        --endpoint-reconciler-type none --cert-dir pki --token-auth-file pki/tokens --service-cluster-ip-range 10.96.0.0/24
        --service-account-key-file pki/accounts.key --service-account-signing-key-file pki/accounts.key
        --service-account-issuer https://localhost --kubelet-preferred-address-types Hostname""")
    until("the API server is ready", lambda: sh("kubectl get --raw /readyz"))
    for controller in ["kube-controller-manager", "kube-scheduler"]:
        start(f"{controller} --kubeconfig kubeconfig --secure-port 0 --leader-elect=false")
    start(f"kubelet --config kubelet.json --kubeconfig kubeconfig --node-ip {BRIDGE[4]}")
    sh("kubectl create namespace test; kubectl label namespace test pod-security.kubernetes.io/enforce=restricted")
    build_image("localhost/pause:1", ["sleep"], 'ENTRYPOINT ["sleep", "infinity"]\nUSER 65535')
    until("the node is ready", lambda: sh("kubectl wait --for=condition=Ready node/node; kubectl get serviceaccount default"))


def buildah(words):
    Path("trust.json").write_text('{"default": [{"type": "insecureAcceptAnything"}]}')
    verb, rest = words.split(" ", 1)
    sh(f"BUILDAH_ISOLATION=chroot buildah --storage-driver vfs {verb} --signature-policy trust.json {rest}")


def load_image(tag):
    buildah(f"push {tag} docker-archive:image.tar:{tag}")
    sh("ctr --namespace k8s.io images import image.tar; rm image.tar")


def build_image(tag, programs, lines="", prepare="true", loads=True):
    """Makes an image of some programs, with their libraries. `prepare` runs in its root directory."""
    root = tempfile.mkdtemp(dir=".")
    for program in programs:
        path = shutil.which(program)
        sh(f"install -D {path} {root}/usr/bin/{Path(program).name}")
        sh(f"({LDD} {path} | grep -o '/[^ ]*' || true) | xargs -I @ install -D @ {root}@")
    sh(f"cd {root}; {prepare}")
    Path("Containerfile").write_text(f"FROM scratch\nCOPY . /\nENV PATH=/usr/bin\n{lines}\n")
    buildah(f"build --pull-never --file $PWD/Containerfile --tag {tag} {root}")
    shutil.rmtree(root)
    if loads:
        load_image(tag)


class Volumes:
    """Makes a volume for each claim, unless it is paused."""

    def __init__(self):
        self.is_paused, self.made = False, set()
        background(self.run)

    def run(self):
        while True:
            for claim in [] if self.is_paused else items("persistentvolumeclaims"):
                if (uid := claim["metadata"]["uid"]) not in self.made:
                    self.made.add(uid)
                    Path(f"/var/lib/volumes/{uid}/lost+found").mkdir(parents=True)
                    anywhere = [{"matchExpressions": [{"key": "kubernetes.io/os", "operator": "Exists"}]}]
                    spec = {"capacity": {"storage": "4Gi"}, "accessModes": ["ReadWriteOnce"], "local": {"path": f"/var/lib/volumes/{uid}"}}
                    spec |= {"nodeAffinity": {"required": {"nodeSelectorTerms": anywhere}}}
                    spec |= {"claimRef": {"namespace": "test", "name": claim["metadata"]["name"], "uid": uid}}
                    sh("kubectl create -f -", json.dumps({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": uid}, "spec": spec}))
            time.sleep(0.5)


class Dns:
    """Answers for services and their pods. `backend` is the node itself."""

    def __init__(self):
        self.names = {}
        background(self.watch)
        for version, family in [(4, socket.AF_INET), (6, socket.AF_INET6)]:
            server = socket.socket(family, socket.SOCK_DGRAM)
            server.bind((BRIDGE[version], 53))
            background(lambda server=server: self.serve(server))

    def watch(self):
        while True:
            names = {"backend": [BRIDGE[4]]}
            pods = [pod for pod in items("pods") if pod["status"].get("podIP") and pod["status"]["phase"] in ["Pending", "Running"]]
            for service in items("services"):
                name, spec = service["metadata"]["name"], service["spec"]
                for pod in pods:
                    is_chosen = spec["selector"].items() <= pod["metadata"].get("labels", {}).items()
                    if is_chosen and (spec.get("publishNotReadyAddresses") or is_ready(pod)):
                        names.setdefault(name, []).append(pod["status"]["podIP"])
                        if pod["spec"].get("subdomain") == name:
                            names[f"{pod['spec']['hostname']}.{name}"] = [pod["status"]["podIP"]]
            self.names = names
            time.sleep(0.5)

    def serve(self, server):
        while True:
            question, asker = server.recvfrom(512)
            end, labels = 12, []
            while length := question[end]:
                labels.append(question[end + 1 : end + 1 + length].decode().lower())
                end += 1 + length
            name, zone = ".".join(labels[:-4]), labels[-4:]
            found = self.names.get(name, []) if zone == ["test", "svc", "cluster", "local"] else []
            kind = int.from_bytes(question[end + 1 : end + 3], "big")
            addresses = [socket.inet_pton(socket.AF_INET6 if ":" in ip else socket.AF_INET, ip) for ip in found]
            addresses = [each for each in addresses if len(each) == {1: 4, 28: 16}.get(kind)]
            records = b"".join(struct.pack(">HHHIH", 0xC00C, kind, 1, 1, len(each)) + each for each in addresses)
            header = struct.pack(">5H", 0x8580 if found else 0x8583, 1, len(addresses), 0, 0)
            try:
                server.sendto(question[:2] + header + question[12 : end + 5] + records, asker)
            except OSError:
                continue  # The pod is gone.
