#!/usr/bin/env python3
"""Checks the Helm chart, the compose file, and the recipe for HAProxy in docs/deployment.md.

    scripts/deployment.py PROGRAM [WORD...]    runs the checks whose names contain a word, or all

The chart meets real etcd, kube-apiserver and kube-controller-manager, but no kubelet: this script sets the state of the
pods, and runs the commands of containers as plain processes. `make setup` installs the programs."""

import base64
import json
import os
import re
import shlex
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from secrets import token_hex
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
CHART = ROOT / "conf/helm"
# Commit of version 0.2.0.
RELEASED = "1559abbe"
# Seconds after which a condition or a command counts as hanging.
PATIENCE = 90
CONTROLLER = "system:serviceaccount:kube-system:statefulset-controller"
ZONE = "topology.kubernetes.io/zone"
GROUPS = {"statefulsets": "apis/apps/v1", "cronjobs": "apis/batch/v1"}

Json = dict[str, Any]


class Failed(Exception):
    """A check has found a fault."""


class Skipped(Exception):
    """This machine lacks something that a check needs."""


def expect(found: object, wanted: object) -> None:
    if found != wanted:
        raise Failed(f"found {found!r} instead of {wanted!r}")


def expect_in(part: str, text: str) -> None:
    if part not in text:
        raise Failed(f"{part!r} is missing in:\n{text}")


def until[T](what: str, condition: Callable[[], T | None]) -> T:
    """Waits until the condition returns a true value, and returns that."""
    deadline = time.monotonic() + PATIENCE
    while time.monotonic() < deadline:
        found = condition()
        if found:
            return found
        time.sleep(0.05)
    raise Failed(f"waited in vain until {what}")


def manual(heading: str, language: str) -> str:
    """Returns the first block of code in this language below a heading of the manual."""
    section = (ROOT / "docs/deployment.md").read_text().split(f"# {heading}\n")[1]
    return section.split(f"```{language}\n")[1].split("```")[0]


def replaced(text: str, replacements: dict[str, str]) -> str:
    """Replaces all texts in one pass, the longer ones first."""
    pattern = "|".join(map(re.escape, sorted(replacements, key=len, reverse=True)))
    return re.sub(pattern, lambda found: replacements[found[0]], text)


def http_status(scheme: str, host: str, port: int, path: str) -> int | None:
    """Asks like a probe of Kubernetes, which checks no certificate."""
    trusting = ssl.create_default_context()
    trusting.check_hostname, trusting.verify_mode = False, ssl.CERT_NONE
    secure = HTTPSConnection(host, port, timeout=5, context=trusting)
    connection = secure if scheme == "HTTPS" else HTTPConnection(host, port, timeout=5)
    try:
        connection.request("GET", path)
        return connection.getresponse().status
    except OSError:
        return None
    finally:
        connection.close()


def wait_for_http(scheme: str, port: int, path: str, host: str = "127.0.0.1") -> None:
    until(f"{host}:{port}{path} answers over {scheme}", lambda: http_status(scheme, host, port, path) == 200)


class Machine:
    """Runs programs in a temporary folder, without the user's settings for Kubernetes, Docker, proxies and Hermod."""

    def __init__(self, hermod: Path, folder: Path) -> None:
        self.folder = folder
        (folder / "bin").mkdir()
        (folder / "bin/hermod").symlink_to(hermod)
        path = f"{folder}/bin:{ROOT}/.cache/kubernetes/bin:{os.environ['PATH']}:/usr/sbin"
        self.env = {"PATH": path, "HOME": str(folder), "KUBECONFIG": str(folder / "kubeconfig")}
        self.ports: set[int] = set()
        self.kubernetes: Kubernetes | Exception | None = None
        self.servers = ExitStack()

    def needs(self, *programs: str) -> None:
        missing = [program for program in programs if not shutil.which(program, path=self.env["PATH"])]
        if missing:
            raise Skipped(f"this machine lacks {', '.join(missing)}; run `make setup`")

    def port(self) -> int:
        """Returns a port that is free for TCP and UDP, below those that the kernel gives to outgoing connections."""
        while True:
            port = 20_000 + int(token_hex(2), 16) % 10_000
            with suppress(OSError), socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
                tcp.bind(("127.0.0.1", port))
                udp.bind(("127.0.0.1", port))
                if port not in self.ports:
                    self.ports.add(port)
                    return port

    def write(self, name: str, text: str) -> Path:
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def run(
        self, command: str | list[str], *, fails: bool = False, env: Json | None = None, cwd: Path | None = None
    ) -> str:
        """Returns the output of a command that must succeed, or the error of one that must fail."""
        words = shlex.split(command) if isinstance(command, str) else command
        done = subprocess.run(
            words,
            cwd=cwd or self.folder,
            env=self.env | (env or {}),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=PATIENCE,
        )
        if bool(done.returncode) != fails:
            raise Failed(f"{shlex.join(words)} ended with code {done.returncode}:\n{done.stdout}{done.stderr}")
        return done.stderr + done.stdout if fails else done.stdout

    def succeeds(self, command: str) -> bool:
        with suppress(Failed):
            self.run(command)
            return True
        return False

    @contextmanager
    def start(self, name: str, command: str | list[str], env: Json | None = None) -> Iterator[subprocess.Popen[bytes]]:
        """Runs a server that writes to NAME.log, and kills it at the end of the block."""
        words = shlex.split(command) if isinstance(command, str) else command
        with (self.folder / f"{name}.log").open("w") as log:
            process = subprocess.Popen(
                words, cwd=self.folder, env=self.env | (env or {}), stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        try:
            yield process
        except Failed:
            print(f"End of the log of {name}:\n{self.log(name)[-2000:]}", file=sys.stderr)
            raise
        finally:
            process.kill()
            process.wait()

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text(errors="replace")

    def certificate(self, name: str, names: str) -> None:
        """Creates NAME.key, and NAME.crt from the authority ca.crt."""
        new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90"
        if not (self.folder / "ca.crt").exists():
            self.run(f"{new} -subj /CN=authority -keyout ca.key -out ca.crt")
        self.run(
            f"{new} -subj /CN={name} -keyout {name}.key -out {name}.crt -CA ca.crt -CAkey ca.key "
            f"-addext basicConstraints=CA:FALSE -addext subjectAltName={names}"
        )

    def released_chart(self) -> Path:
        chart = self.folder / "released"
        if not chart.exists():
            if subprocess.run(["git", "cat-file", "-e", RELEASED], cwd=ROOT, capture_output=True).returncode:
                raise Skipped(f"this checkout lacks the commit {RELEASED} with the released chart")
            chart.mkdir()
            subprocess.run(["git", "archive", "-o", f"{chart}.tar", f"{RELEASED}:conf/helm"], cwd=ROOT, check=True)
            self.run("tar -xf released.tar -C released")
        return chart

    def release(self, namespace: str) -> Release:
        """Returns a release that is not installed yet, in a new namespace. The first call starts Kubernetes."""
        if self.kubernetes is None:
            try:
                with ExitStack() as servers:
                    self.kubernetes = Kubernetes(self, servers)
                    self.servers.push(servers.pop_all())
            except (Failed, Skipped) as error:
                self.kubernetes = error
        if isinstance(self.kubernetes, Exception):
            raise self.kubernetes
        return Release(self, self.kubernetes, namespace)


class Kubernetes:
    """Control plane on loopback, with a user who may do everything."""

    def __init__(self, machine: Machine, servers: ExitStack) -> None:
        machine.needs("etcd", "kube-apiserver", "kube-controller-manager", "kubectl", "helm", "openssl")
        self.port, self.token = machine.port(), token_hex(16)
        etcd, peer = (f"http://127.0.0.1:{machine.port()}" for _ in range(2))
        machine.certificate("api", "IP:127.0.0.1")
        self.tls = ssl.create_default_context(cafile=machine.folder / "ca.crt")
        self.tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        machine.write("tokens.csv", f"{self.token},admin,admin,system:masters\n")
        cluster = {"server": f"https://127.0.0.1:{self.port}", "certificate-authority": "ca.crt"}
        kubeconfig = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        }
        machine.write("kubeconfig", json.dumps({"apiVersion": "v1", "kind": "Config"} | kubeconfig)).chmod(0o600)
        commands = {
            "etcd": f"""--data-dir etcd --unsafe-no-fsync --listen-client-urls {etcd} --advertise-client-urls {etcd}
                --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} --initial-cluster default={peer}""",
            "kube-apiserver": f"""--etcd-servers {etcd} --bind-address 127.0.0.1 --advertise-address 127.0.0.1
                --secure-port {self.port} --endpoint-reconciler-type none --service-cluster-ip-range 10.96.0.0/16
                --tls-cert-file api.crt --tls-private-key-file api.key --token-auth-file tokens.csv
                --authorization-mode Node,RBAC --service-account-issuer test --service-account-key-file api.crt
                --service-account-signing-key-file api.key --feature-gates PodTopologyLabelsAdmission=true""",
            "kube-controller-manager": """--kubeconfig kubeconfig --secure-port 0 --leader-elect=false
                --use-service-account-credentials --kube-api-qps 200 --kube-api-burst 200
                --controllers statefulset,serviceaccount,garbagecollector,clusterrole-aggregation""",
        }
        for name, options in commands.items():
            servers.enter_context(machine.start(name, f"{name} {options}"))
            if name == "kube-apiserver":
                wait_for_http("HTTPS", self.port, "/readyz")
        account = "api/v1/namespaces/default/serviceaccounts/default"
        until("the controllers run", lambda: self.ask("GET", account)[0] == 200)

    def ask(self, method: str, path: str, body: Json | None = None, user: str = "") -> tuple[int, Json]:
        kind = "merge-patch+json" if method == "PATCH" else "json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": f"application/{kind}"}
        connection = HTTPSConnection("127.0.0.1", self.port, timeout=PATIENCE, context=self.tls)
        try:
            headers |= {"Impersonate-User": user} if user else {}
            connection.request(method, f"/{path}", json.dumps(body) if body else None, headers)
            response = connection.getresponse()
            return response.status, json.load(response)
        finally:
            connection.close()

    def must(self, method: str, path: str, body: Json | None = None) -> Json:
        status, answer = self.ask(method, path, body)
        if status >= 300:
            raise Failed(f"{method} {path}: {answer['message']}")
        return answer


class Release:
    """Release `hermod` in a namespace that enforces the pod security level `restricted`."""

    def __init__(self, machine: Machine, kubernetes: Kubernetes, namespace: str) -> None:
        self.machine, self.kubernetes, self.namespace = machine, kubernetes, namespace
        metadata = {"name": namespace, "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}
        kubernetes.must("POST", "api/v1/namespaces", {"metadata": metadata})

    def path(self, name: str) -> str:
        return f"{GROUPS.get(name.split('/')[0], 'api/v1')}/namespaces/{self.namespace}/{name}"

    def get(self, name: str) -> Json:
        return self.kubernetes.must("GET", self.path(name))

    def patch(self, name: str, change: Json) -> None:
        self.kubernetes.must("PATCH", self.path(name), change)

    def kubectl(self, arguments: str) -> str:
        return self.machine.run(f"kubectl -n {self.namespace} {arguments}")

    def helm(self, options: str = "", *, chart: Path = CHART, fails: bool = False) -> str:
        """Installs or upgrades the release."""
        command = f"helm -n {self.namespace} upgrade --install hermod {shlex.quote(str(chart))} {options}"
        return self.machine.run(command, fails=fails)

    def pods(self) -> dict[int, Json]:
        return {int(pod["metadata"]["name"].split("-")[1]): pod for pod in self.get("pods")["items"]}

    def ids(self) -> dict[int, str]:
        return {number: pod["metadata"]["uid"] for number, pod in self.pods().items()}

    def set_ready(self, number: int, is_ready: bool = True) -> None:
        status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(is_ready)}]}
        self.kubernetes.ask("PATCH", self.path(f"pods/hermod-{number}/status"), {"status": status})

    def settle(self, replicas: int = 3) -> dict[int, str]:
        """Makes new pods ready until all have the current settings, and returns their ids."""

        def is_settled() -> bool:
            for number, pod in self.pods().items():
                if pod["status"]["phase"] == "Pending":
                    self.set_ready(number)
            found = self.get("statefulsets/hermod")
            counts = [found["status"].get(key) for key in ("replicas", "readyReplicas", "updatedReplicas")]
            is_seen = found["status"].get("observedGeneration") == found["metadata"]["generation"]
            return is_seen and counts == [replicas] * 3

        until(f"{replicas} pods are ready and up to date", is_settled)
        return self.ids()

    def wait_for_policies(self) -> None:
        """Waits until kube-apiserver, which loads policies once a second, enforces one that is newer than all."""
        named = {"metadata": {"name": token_hex(8)}}
        name = named["metadata"]["name"]
        rule = {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["configmaps"]}
        refusal = {"expression": f"object.metadata.name != '{name}'"}
        policy = {"matchConstraints": {"resourceRules": [rule]}, "validations": [refusal]}
        binding = {"policyName": name, "validationActions": ["Deny"]}
        for kind, spec in {"policies": policy, "policybindings": binding}.items():
            path = f"apis/admissionregistration.k8s.io/v1/validatingadmission{kind}"
            self.kubernetes.must("POST", path, named | {"spec": spec})
        path = self.path("configmaps?dryRun=All")
        until("the policies are loaded", lambda: self.kubernetes.ask("POST", path, named)[0] == 422)

    def expect_guard(self) -> None:
        """Expects that the controller may not stop a pod without a reason."""
        path = self.path("pods/hermod-0?dryRun=All")
        until("the policy guards the pods", lambda: self.kubernetes.ask("DELETE", path, user=CONTROLLER)[0] == 422)

    @contextmanager
    def controller_is_refused(self, reason: str, *staying: int) -> Iterator[None]:
        """Expects that the block makes the controller ask to delete a pod, and that the given pods stay."""
        before, start = self.ids(), len(self.machine.log("kube-controller-manager"))
        yield

        def stopped() -> list[int]:
            now = self.ids()
            return [number for number in staying if now.get(number) != before[number]]

        def is_refused() -> bool:
            lines = self.machine.log("kube-controller-manager")[start:].splitlines()
            return any(f"hermod.{self.namespace}." in line and reason in line for line in lines)

        until(f"the controller learns: {reason}", lambda: is_refused() or bool(stopped()))
        if stopped():
            raise Failed(f"the controller has stopped the pods {stopped()}")

    def follow(self, message: str) -> None:
        """Runs the command in an error of the chart."""
        self.machine.run(["sh", "-ec", message.split("\n\n")[1]])


class Container:
    """First container of a pod, with its volumes as folders and its command for this machine."""

    def __init__(self, release: Release, spec: Json, fields: Json) -> None:
        self.machine, self.spec = release.machine, spec["containers"][0]
        root = Path(tempfile.mkdtemp(dir=self.machine.folder))
        mounts = {mount["name"]: mount["mountPath"] for mount in self.spec["volumeMounts"]}
        self.paths = {path: str(root / name) for name, path in mounts.items()}
        for folder in self.paths.values():
            Path(folder).mkdir()
        self.release, self.root, self.volumes = release, root, spec["volumes"]
        self.mount()
        self.env = {
            it["name"]: fields[it["valueFrom"]["fieldRef"]["fieldPath"]] if "valueFrom" in it else it.get("value", "")
            for it in self.spec["env"]
        }
        self.env = {name: self.local(value) for name, value in self.env.items()}
        variables = {f"$({name})": value for name, value in self.env.items()} | {"$$": "$"}
        words = self.spec.get("command", ["hermod"]) + self.spec.get("args", [])
        self.command = [replaced(self.local(word), variables) for word in words]

    def mount(self) -> None:
        """Writes the current files of config maps and secrets as the kubelet does, behind the link `..data`."""
        for volume in self.volumes:
            if "configMap" in volume:
                data = self.release.get(f"configmaps/{volume['configMap']['name']}")["data"]
                files = {name: self.local(text).encode() for name, text in data.items()}
            elif "secret" in volume:
                data = self.release.get(f"secrets/{volume['secret']['secretName']}")["data"]
                names = {item["key"]: item["path"] for item in volume["secret"].get("items", [])}
                files = {name: base64.b64decode(data[key]) for key, name in (names or {it: it for it in data}).items()}
            else:
                continue
            folder = self.root / volume["name"]
            version = Path(tempfile.mkdtemp(prefix="..", dir=folder))
            for name, content in files.items():
                (version / name).write_bytes(content)
                (version / name).chmod(0o440)
                if not (folder / name).is_symlink():
                    (folder / name).symlink_to(f"..data/{name}")
            (folder / "..new").symlink_to(version.name)
            (folder / "..new").rename(folder / "..data")

    def local(self, text: str) -> str:
        return replaced(text, self.paths)

    def config(self, action: str) -> str:
        """Runs `hermod config ACTION` with the arguments of the node."""
        at = self.command.index("start")
        return self.machine.run([*self.command[:at], "config", action, *self.command[at + 1 :]], env=self.env)


def node_of(release: Release, number: int = 0) -> Container:
    pod = until("the pod exists", lambda: release.pods().get(number))
    zone = pod["metadata"]["labels"].get(ZONE, "")
    fields = {"status.podIP": "127.0.0.1", "metadata.name": f"hermod-{number}", f"metadata.labels['{ZONE}']": zone}
    return Container(release, pod["spec"], fields)


def values_are_checked(machine: Machine) -> None:
    machine.needs("helm")
    chart = shlex.quote(str(CHART))
    machine.run(f"helm lint --strict {chart}")
    balancers = "config.stateStoreConfig.inboxStoreConfig.balanceConfig.balancers"
    for value, error in {
        "replicas=-1": "replicas",
        "tls.only=yes": "tls/only",
        "storage.size=10GB": "storage/size",
        "tls.http=true": "set tls.secret",
        "backup.schedule=@daily,backup.claim=files": "needs backup.tokenSecret",
        f"zones.spread=true,{balancers}={{ReplicaCntBalancer}}": "your own balancers",
    }.items():
        expect_in(error, machine.run(f"helm template {chart} --set {value}", fails=True))
    for version, has_policies in {"1.29.0": False, "1.30.0-eks": True}.items():
        expect("AdmissionPolicy" in machine.run(f"helm template {chart} --kube-version {version}"), has_policies)
    # The schema names each value of values.yaml. The next check shows that the notes know them too.
    schema = json.loads((CHART / "values.schema.json").read_text())["properties"]
    text = re.sub(r"(?m)^ *#.*\n", "", (CHART / "values.yaml").read_text())
    sections = re.findall(r"(?m)^(\w+):.*\n((?:  .*\n)*)", text)
    written: Json = {key: re.findall(r"(?m)^  (\w+):", lines) for key, lines in sections} | {"resources": []}
    expect({key: list(value.get("properties", [])) for key, value in schema.items()}, written)


def versions_and_pod_settings_render(machine: Machine) -> None:
    machine.needs("helm")

    def render(values: str, chart: Path = CHART, *, fails: bool = False) -> str:
        file = machine.write("rendered.yml", values)
        return machine.run(["helm", "template", "hermod", str(chart), "-f", str(file)], fails=fails)

    # Flux appends the commit to the version.
    version = f"0.4.0+{'a' * 49}.{'b' * 9}"
    machine.run(["helm", "package", str(CHART), "--version", version, "--app-version", "0.4.0+1a8eb505"])
    text = render("", machine.folder / f"hermod-{version}.tgz")
    labels = set(re.findall(r'(?:helm.sh/chart|kubernetes.io/version): "(.*)"', text))
    expect(labels, {f"hermod-0.4.0_{'a' * 49}", "0.4.0_1a8eb505"})
    for tag, image in {"20270101": "hermod:20270101", "'1.10'": "hermod:1.10"}.items():
        expect_in(f'image: "{image}"', render(f"image: {{tag: {tag}}}"))
    expect_in("Put it in quotes", render("image: {tag: 1.10}", fails=True))
    text = render("podAnnotations: {example.org/port: 8091, scrape: true, team: a}")
    for line in '"example.org/port": "8091"', '"scrape": "true"', '"team": "a"':
        expect_in(line, text)
    # The last values are those that an upgrade from an earlier chart reuses.
    users = {"{runAsUser: 1000680000}": ["1000680000"] * 3, "{runAsUser: null}": [], "null": ["10001"] * 3}
    for security, ids in users.items():
        expect(re.findall(r"(?:runAsUser|runAsGroup|fsGroup): (.*)", render(f"security: {security}")), ids)


def standby_pods_get_no_clients(machine: Machine) -> None:
    release = machine.release("standby")

    def selected() -> int:
        selector = release.get("services/hermod")["spec"]["selector"].items()
        return sum(selector <= pod["metadata"]["labels"].items() for pod in release.pods().values())

    expect_in("regionRole=active", release.helm("--set regionRole=standby"))
    ids = release.settle()
    expect((node_of(release).spec["readinessProbe"]["httpGet"]["path"], selected()), ("/ready?standby=ok", 0))
    release.helm("--set regionRole=active")
    expect((release.settle(), selected()), (ids, 3))


def default_chart_installs(machine: Machine) -> None:
    release = machine.release("defaults")
    expect("WARNING" in release.helm(), False)
    ids = release.settle()
    node_of(release).config("check")
    expect([port["port"] for port in release.get("services/hermod")["spec"]["ports"]], [1883, 8080])
    secret = release.get("secrets/hermod-cluster")["data"]
    expect_in("no effect: replicaCount, tls.enabled\n", release.helm("--set replicaCount=5,tls.enabled=true"))
    expect(release.get("secrets/hermod-cluster")["data"], secret)
    release.helm("--set replicas=5")
    expect({number: id for number, id in release.settle(5).items() if number < 3}, ids)


def released_chart_upgrades(machine: Machine) -> None:
    """The user may act only in the namespace, as was enough for the released chart."""
    release, released = machine.release("released"), machine.released_chart()
    release.kubectl("create rolebinding owner --clusterrole admin --user owner")
    more = {"replicaCount": 2, "image": {"tag": 7}, "config": {"stateStoreConfig": {"archiveMaxBytes": 21474836480}}}
    machine.write("more.json", json.dumps(more))
    values = "--kube-as-user owner -f released/values.yaml -f more.json"
    release.helm(values, chart=released)
    old, secret = release.settle(), release.get("secrets/hermod-cluster")["data"]

    release.set_ready(0, False)
    expect_in("would stop hermod-1 while hermod-0 is not ready", release.helm(values, fails=True))
    release.set_ready(0)
    expect_in("guard.policies=true", release.helm("--kube-as-user owner --reuse-values"))
    new = release.settle()
    expect(set(new.values()) & set(old.values()), set())
    expect(release.get("secrets/hermod-cluster")["data"], secret)
    expect_in("archiveMaxBytes: 21474836480", node_of(release).config("print"))

    # A missing pod prevents no upgrade that restarts nothing, or that begins with this pod.
    release.set_ready(0, False)
    release.helm(values)
    release.set_ready(0)
    expect(release.settle(), new)
    release.set_ready(2, False)
    release.helm(f"{values} --set image.tag=8")
    release.settle()
    release.set_ready(0, False)
    release.helm(f"{values} --set image.tag=9,guard.upgradeWhileMissing=true")
    release.settle()

    release.set_ready(2, False)
    release.kubectl("annotate pod hermod-2 hermod/drained=true")
    expect_in("while it removes hermod-2", release.helm(f"{values} --set image.tag=10,replicas=2", fails=True))
    release.helm(f"{values} --set image.tag=9,replicas=2")
    release.settle(2)
    release.helm("--reuse-values --set guard.policies=true")
    release.expect_guard()


def upgrade_waits_for_missing_pods(machine: Machine) -> None:
    release = machine.release("upgrade")
    release.helm()
    release.settle()
    release.wait_for_policies()
    waits = "waits until all other pods are ready"

    release.set_ready(0, False)
    with release.controller_is_refused(f"hermod-2 {waits}", 1, 2):
        release.helm("--set image.tag=2")
    last = release.ids()[2]
    release.set_ready(0)
    until("the last pod is replaced", lambda: release.ids().get(2, last) != last)

    # A pod fails in the middle of the upgrade, and only the upgrade mends it.
    release.set_ready(0, False)
    with release.controller_is_refused(f"hermod-1 {waits}", 1):
        release.set_ready(2)
    release.kubectl("delete pod hermod-0 --wait=false")
    release.settle()

    # The next upgrade replaces a pod that an upgrade has broken.
    last = release.ids()[2]
    release.helm("--set image.tag=broken")
    until("the last pod is replaced", lambda: release.ids().get(2, last) != last)
    release.set_ready(2, False)
    release.helm("--set image.tag=4")
    release.settle()


def only_drained_nodes_leave(machine: Machine) -> None:
    release = machine.release("fewer")
    release.helm("--set replicas=5")
    ids = release.settle(5)
    release.wait_for_policies()
    expect_in("not drained: hermod-3, hermod-4.", release.helm("--set replicas=3", fails=True))
    # Neither the annotation nor a pod that is not ready is enough.
    release.kubectl("annotate pod hermod-3 hermod/drained=true")
    release.set_ready(4, False)
    expect_in("not drained: hermod-3, hermod-4.", release.helm("--set replicas=3", fails=True))
    with release.controller_is_refused("hermod-4 stays until its node is drained", 3, 4):
        release.kubectl("scale statefulset hermod --replicas 3")
    with release.controller_is_refused("hermod-3 stays until its node is drained", 3):
        release.kubectl("annotate pod hermod-4 hermod/drained=true")
    release.set_ready(3, False)
    release.helm("--set replicas=3")
    expect(release.settle(), {number: ids[number] for number in range(3)})
    release.helm("--set replicas=0 --force-conflicts")
    until("all pods have stopped", lambda: not release.pods())


def policies_work_after_uninstall(machine: Machine) -> None:
    """kube-apiserver stops watching the kind of a parameter for good when no binding uses it any more."""
    release = machine.release("again")
    release.helm()
    release.settle()
    release.wait_for_policies()
    # The bindings of other releases would hide the fault.
    for found in json.loads(machine.run("helm list --all-namespaces -o json")):
        machine.run(f"helm -n {found['namespace']} uninstall hermod")
    until("all pods are gone", lambda: not release.pods())
    release.wait_for_policies()
    release.helm()
    release.settle()
    release.wait_for_policies()
    release.expect_guard()

    # A pod is being stopped, and still counts as ready.
    release.patch("pods/hermod-0", {"metadata": {"finalizers": ["test/stopping"]}})
    release.kubectl("delete pod hermod-0 --wait=false")
    with release.controller_is_refused("hermod-2 waits while hermod-0 stops", 1, 2):
        release.helm("--set image.tag=2")
    release.patch("pods/hermod-0", {"metadata": {"finalizers": None}})
    release.settle()


def volumes_grow(machine: Machine) -> None:
    release = machine.release("volumes")
    kind = {"metadata": {"name": "growing"}, "provisioner": "test/none", "allowVolumeExpansion": True}
    release.kubernetes.must("POST", "apis/storage.k8s.io/v1/storageclasses", kind)
    release.helm("--set storage.className=growing,storage.size=1.5Gi,guard.policies=false")
    ids = release.settle()
    for number in ids:
        claim = f"persistentvolumeclaims/data-hermod-{number}"
        release.patch(claim, {"spec": {"volumeName": f"disk-{number}"}})
        release.patch(f"{claim}/status", {"status": {"phase": "Bound", "capacity": {"storage": "1.5Gi"}}})
    release.helm("--reuse-values")
    expect_in("can't shrink", release.helm("--reuse-values --set storage.size=1500M", fails=True))
    larger = "--reuse-values --set storage.size=20Gi"
    # A node with a full disk is not ready.
    release.set_ready(0, False)
    release.follow(release.helm(larger, fails=True))
    release.helm(larger)
    release.set_ready(0)
    expect(release.settle(), ids)

    release.helm("--reuse-values --set guard.policies=true")
    larger = "--reuse-values --set storage.size=1T"
    release.follow(release.helm(larger, fails=True))
    release.helm(f"{larger},replicas=4")
    expect(ids.items() <= release.settle(4).items(), True)
    release.expect_guard()
    claims = release.get("persistentvolumeclaims")["items"]
    expect([claim["spec"]["resources"]["requests"]["storage"] for claim in claims], ["1T"] * 4)


def nodes_know_their_zones(machine: Machine) -> None:
    release = machine.release("zones")
    release.helm("--set zones.spread=true,config.clusterConfig.labels.rack=a")
    release.settle()
    release.kubernetes.must("POST", "api/v1/nodes", {"metadata": {"name": "machine", "labels": {ZONE: "north-1"}}})
    # kube-apiserver copies the zone from its cache of nodes, and binds a pod without it until the node is cached.
    probe = {"metadata": {"name": "probe"}, "spec": release.pods()[0]["spec"] | {"nodeName": "machine"}}
    path, must = release.path("pods?dryRun=All"), release.kubernetes.must
    until("the node is cached", lambda: ZONE in must("POST", path, probe)["metadata"].get("labels", {}))
    binding = {"metadata": {"name": "hermod-0"}, "target": {"kind": "Node", "name": "machine"}}
    release.kubernetes.must("POST", release.path("pods/hermod-0/binding"), binding)
    config = node_of(release).config("print")
    expect_in("labels: {rack: a, zone: north-1}", config)
    expect(config.count("spreadVotersOver: zone"), 3)
    expect([config.count(name) for name in ("RangeLeaderBalancer", "RangeSplitBalancer")], [3, 1])
    expect_in("labels: {rack: a}", node_of(release, 1).config("print"))


def node_runs_with_secrets_and_is_backed_up(machine: Machine) -> None:
    """Runs the container of a pod with TLS on all ports, and then that of the CronJob."""
    release = machine.release("secrets")
    machine.certificate("tls", "DNS:localhost")
    machine.write("acl.yml", "rules: [{allow: all, topics: 'open/#'}]")
    machine.write("password", token_hex(16))
    machine.run("hermod user add ann --file users.txt --password-file password")
    release.kubectl("create secret generic tls --from-file tls.crt --from-file tls.key --from-file ca.crt")
    release.kubectl("create secret generic access --from-file users.txt --from-file acl.yml")
    release.kubectl(f"create secret generic more --from-literal token={token_hex(16)}")
    values: Json = {
        "replicas": 1,
        "imagePullSecrets": [{"name": "registry"}],
        "tls": {"secret": "tls", "http": True, "clientAuth": "REQUIRED"},
        "auth": {"usersSecret": "access", "rulesSecret": "access"},
        "extraSecrets": ["more"],
        "service": {"extraPorts": [{"name": "cameras", "port": 1884}]},
        "backup": {"schedule": "0 3 * * *", "claim": "files", "tokenSecret": "backup", "keep": 2},
    }

    def ports_of(service: str) -> Json:
        return {port["name"]: port["port"] for port in release.get(f"services/{service}")["spec"]["ports"]}

    release.helm(f"-f {machine.write('values.json', json.dumps(values))}")
    release.settle(1)
    node_of(release).config("check")
    expect(sorted(ports_of("hermod").values()), [1883, 1884, 8080, 8443, 8883])

    values["tls"]["only"] = True
    listeners = {name: {"host": "127.0.0.1", "port": machine.port()} for name in ("tlsListener", "wssListener")}
    values["config"] = {
        "mqttServiceConfig": {"server": listeners},
        "apiServerConfig": {"host": "127.0.0.1", "httpPort": machine.port()},
        "clusterConfig": {"port": machine.port(), "clusterDomainName": "localhost"},
        "auth": {"reloadIntervalSec": 1},
        "events": {"webhookToken": "file:/run/secrets/hermod-extra/more/token"},
    }
    notes = release.helm(f"-f {machine.write('values.json', json.dumps(values))}")
    release.settle(1)
    node = node_of(release)
    ports = {port["name"]: port["containerPort"] for port in node.spec["ports"]}
    expect(ports_of("hermod"), {"mqtts": ports["mqtts"], "websocket-tls": ports["websocket-tls"], "cameras": 1884})

    job = release.get("cronjobs/hermod-backup")["spec"]["jobTemplate"]["spec"]["template"]
    release.kubernetes.must("POST", release.path("pods?dryRun=All"), job | {"metadata": {"name": "backup"}})
    expect(release.get("services/hermod")["spec"]["selector"].items() <= job["metadata"]["labels"].items(), False)
    for spec in job["spec"], release.pods()[0]["spec"]:
        expect(spec["imagePullSecrets"], values["imagePullSecrets"])

    with machine.start("pod", node.command, node.env):
        for name in "startupProbe", "livenessProbe", "readinessProbe":
            probe = node.spec[name]["httpGet"]
            wait_for_http(probe["scheme"], ports[probe["port"]], probe["path"])
        publish = f"hermod pub -h localhost -p {ports['mqtts']} --cafile ca.crt -q 1 -r -m hello"
        certificate, login = "--cert tls.crt --key tls.key", "-u ann --password-file password"
        machine.run(f"{publish} {certificate} {login} -t open/door")
        expect_in("authorized", machine.run(f"{publish} {certificate} {login} -t closed/door", fails=True).lower())
        machine.run(f"{publish} {certificate} -t open/door", fails=True)
        machine.run(f"{publish} {login} -t open/door", fails=True)

        release.patch("secrets/access", {"stringData": {"acl.yml": "rules: [{allow: all, topics: 'else/#'}]"}})
        node.mount()
        until("the new rules are in force", lambda: machine.succeeds(f"{publish} {certificate} {login} -t else/door"))

        status = node.local(next(line for line in notes.splitlines() if "hermod status" in line).split(" -- ")[1])
        token = status.replace("hermod status", "hermod token add backup --role administer")
        store = f"kubectl -n {release.namespace} create secret generic backup --from-file=token=/dev/stdin"
        machine.run(["sh", "-c", f"{token} | {store}"])
        backup = Container(release, job["spec"], {})
        expect(backup.env["API"], f"https://hermod-http:{ports_of('hermod-http')['http']}")
        backup.env["API"] = backup.env["API"].replace("hermod-http", "localhost")
        folder = Path(backup.local(backup.spec["workingDir"]))
        old = ["hermod-20200101T030000Z.backup", "hermod-20200102T030000Z.backup", "hermod-mine.backup"]
        for name in old:
            (folder / name).touch()
        machine.run(backup.command, env=backup.env, cwd=folder)
        (new,) = set(os.listdir(folder)) - set(old)
        machine.run(["hermod", "backup", "check", str(folder / new)])
        expect(set(os.listdir(folder)), {new, *old[1:]})

    # A backup that fails deletes nothing.
    (folder / new).rename(folder / "hermod-20200103T030000Z.backup")
    (folder / old[0]).touch()
    machine.run(backup.command, env=backup.env, cwd=folder, fails=True)
    expect(len(os.listdir(folder)), 4)


def compose_file_is_valid(machine: Machine) -> None:
    machine.needs("docker-compose")
    command = ["docker-compose", "-f", str(ROOT / "conf/docker/compose.yml"), "config", "--format", "json"]
    check = ["hermod", "config", "check", "-c", str(ROOT / "conf/docker/node.yml"), "-D", "dataDir=unused"]
    services = json.loads(machine.run(command, env={"CLUSTER_SECRET": token_hex(32)}))["services"]
    expect(len(services), 3)
    for service in services.values():
        machine.run(check, env=service["environment"])
    # `ps`, `logs` and `down` read the file without the secret, but no node may start so.
    for service in json.loads(machine.run(command))["services"].values():
        expect_in("clusterConfig.secret", machine.run(check, env=service["environment"], fails=True))


def haproxy_recipe_works(machine: Machine) -> None:
    machine.needs("haproxy")
    front, mqtt, http, gossip = (machine.port() for _ in range(4))
    hosts = {f"hall-{number}": f"127.0.0.{number + 1}" for number in (1, 2, 3)}
    addresses = {f"10.0.0.{name[-1]}:1883": f"{host}:{mqtt}" for name, host in hosts.items()}
    addresses |= {"bind :1883": f"bind 127.0.0.1:{front}", "port 8091": f"port {http}"}
    machine.write("haproxy.cfg", replaced(manual("HAProxy", "haproxy"), addresses))
    seeds, secret = ",".join(f"{host}:{gossip}" for host in hosts.values()), token_hex(16)

    def ask(arguments: str) -> str:
        return machine.run(f"hermod {arguments} --api {hosts['hall-1']}:{http} --token-file hall-1/api-token")

    with ExitStack() as stack:

        def connect(name: str) -> socket.socket:
            """Connects an MQTT 3.1.1 client from an address that is not that of the proxy."""
            client = stack.enter_context(socket.create_connection(("127.0.0.1", front), PATIENCE, ("127.0.0.77", 0)))
            body = b"\0\4MQTT\4\2\0\0\0" + bytes([len(name)]) + name.encode()
            client.sendall(bytes([0x10, len(body)]) + body)
            expect(client.recv(4, socket.MSG_WAITALL), b"\x20\2\0\0")
            return client

        nodes = {}
        for name, host in hosts.items():
            config = replaced(manual("HAProxy", "yaml"), {'"*"': host, "10.0.0.9": "127.0.0.1"})
            machine.write(f"{name}.yml", config)
            command = f"""hermod start -c {name}.yml -D dataDir={name} -D allowAnonymous=true
                -D apiServerConfig.httpPort={http} -D mqttServiceConfig.server.tcpListener.port={mqtt}
                -D mqttServiceConfig.server.wsListener.enable=false -D clusterConfig.env=Test
                -D clusterConfig.name={name} -D clusterConfig.host={host} -D clusterConfig.port={gossip}
                -D clusterConfig.seedEndpoints={seeds} -D clusterConfig.secret={secret}"""
            nodes[name] = stack.enter_context(machine.start(name, command))
        for host in hosts.values():
            wait_for_http("HTTP", http, "/ready", host)
        stack.enter_context(machine.start("haproxy", "haproxy -db -f haproxy.cfg"))
        until("HAProxy listens", lambda: is_listening(front))

        for number in range(6):
            connect(f"first-{number}")
        found = [json.loads(line)["connection"] for line in ask("clients --json").splitlines()]
        expect({connection["node"] for connection in found}, set(hosts))
        expect({connection["address"].split(":")[0] for connection in found}, {"127.0.0.77"})
        client = f"-h 127.0.0.1 -p {front} -q 1 -t meters"
        machine.run(f"hermod sub {client} -c -i reader -E")

        ask("drain hall-3")
        until("HAProxy sees the drain", lambda: "mqtt/hall-3 is DOWN" in machine.log("haproxy"))
        for number in range(6):
            connect(f"second-{number}")
        ask("drain hall-3 --undo")
        until("HAProxy uses the node again", lambda: "mqtt/hall-3 is UP" in machine.log("haproxy"))
        machine.run(f"hermod pub {client} -m kept")

        # These clients come before the next check of HAProxy.
        nodes["hall-3"].kill()
        nodes["hall-3"].wait()
        for number in range(6):
            connect(f"third-{number}")
        expect(machine.run(f"hermod sub {client} -c -i reader -C 1"), "kept\n")


def is_listening(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


CHECKS = [
    values_are_checked,
    versions_and_pod_settings_render,
    compose_file_is_valid,
    haproxy_recipe_works,
    default_chart_installs,
    released_chart_upgrades,
    upgrade_waits_for_missing_pods,
    only_drained_nodes_leave,
    standby_pods_get_no_clients,
    volumes_grow,
    node_runs_with_secrets_and_is_backed_up,
    nodes_know_their_zones,
    policies_work_after_uninstall,
]


def main() -> int:
    """Runs the checks, and counts them in the last line. With the variable CI, a skipped check fails."""
    words = sys.argv[2:] or [""]
    checks = [check for check in CHECKS if any(word in check.__name__ for word in words)]
    if len(sys.argv) < 2 or not Path(sys.argv[1]).is_file() or not checks:
        print(__doc__, file=sys.stderr)
        return 2
    # The servers must end with this script.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    counts = {"passed": 0, "failed": 0, "skipped": 0}
    with tempfile.TemporaryDirectory(prefix="hermod-deployment-") as folder:
        machine = Machine(Path(sys.argv[1]).resolve(), Path(folder))
        with machine.servers:
            for check in checks:
                began, result = time.monotonic(), "passed"
                try:
                    check(machine)
                except Skipped as reason:
                    print(f"SKIPPED {check.__name__}: {reason}", file=sys.stderr)
                    result = "failed" if os.environ.get("CI") else "skipped"
                except Exception:
                    traceback.print_exc()
                    result = "failed"
                counts[result] += 1
                print(f"{result:7} {time.monotonic() - began:5.1f} s  {check.__name__}", flush=True)
    print(", ".join(f"{count} {result}" for result, count in counts.items()))
    return 1 if counts["failed"] else 0


if __name__ == "__main__":
    sys.exit(main())
