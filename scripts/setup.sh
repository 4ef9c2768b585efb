#!/usr/bin/env bash
# Installs the programs that the tests and the lints use, unless they exist already.
#
#   scripts/setup.sh tests        installs nextest, and the packages for Python and Node.js, into folders of this checkout
#   scripts/setup.sh kubernetes   installs Helm, the servers of Kubernetes and Docker Compose there; needs micromamba
#   scripts/setup.sh system       installs Debian's packages, such as Mosquitto, nginx and Chromium; needs root
set -euo pipefail
cd "$(dirname "$0")/.."
mkdir -p .cache

install_system() {
  local missing=()
  # Each line has a Debian package, and a command or a pattern of files that shows that it is installed.
  while read -r package sign; do
    command -v "$sign" >/dev/null || compgen -G "$sign" >/dev/null || missing+=("$package")
  done <<'LIST'
chromium /usr/bin/chromium
e2fsprogs mkfs.ext4
haproxy /usr/sbin/haproxy
iproute2 ip
libclang-dev /usr/lib/llvm-*/lib/libclang.so*
libfaketime /usr/lib/*/faketime/libfaketimeMT.so.1
libnginx-mod-stream /usr/lib/nginx/modules/ngx_stream_module.so
mosquitto /usr/sbin/mosquitto
mosquitto-clients mosquitto_pub
mount losetup
nginx /usr/sbin/nginx
npm npm
openssl openssl
postgresql /usr/lib/postgresql/*/bin/initdb
prometheus promtool
util-linux setpriv
LIST
  python3 -c 'import ensurepip' 2>/dev/null || missing+=(python3-venv)
  [ ${#missing[@]} != 0 ] || return 0
  if [ "$(id -u)" != 0 ] || ! command -v apt-get >/dev/null; then
    echo "setup.sh: these packages are missing, and only root can install them, with apt: ${missing[*]}" >&2
    return 1
  fi
  echo "Installing ${missing[*]}." >&2
  [ ! -d /run/systemd/system ] || echo "Debian starts haproxy, mosquitto, nginx, postgresql and prometheus as services, which you can stop." >&2
  { apt-get update && apt-get install -y --no-install-recommends "${missing[@]}"; } > .cache/apt.log 2>&1 ||
    { tail .cache/apt.log >&2; return 1; }
}

install_nextest() {
  local version=0.9.132
  if command -v cargo-nextest >/dev/null || [ -x .cache/nextest/bin/cargo-nextest ]; then
    return 0
  fi
  echo "Installing nextest $version into .cache." >&2
  if command -v micromamba >/dev/null &&
    micromamba create --yes --quiet --prefix "$PWD/.cache/nextest" --channel conda-forge "cargo-nextest=$version" >&2; then
    return 0
  fi
  echo "Compiling nextest takes some minutes. A cargo-nextest on the PATH would be used instead." >&2
  cargo install --locked --debug --root .cache/nextest "cargo-nextest@$version"
}

install_kubernetes() {
  local packages="kubernetes-helm=4.2.0 kubernetes-server=1.34.3 kubernetes-client=1.34.3 etcd=3.4.16 docker-compose=5.5.1"
  [ "$(cat .cache/kubernetes/packages 2>/dev/null)" != "$packages" ] || return 0
  command -v micromamba >/dev/null || return 1
  echo "Installing $packages into .cache." >&2
  rm -rf .cache/kubernetes
  # shellcheck disable=SC2086 # several words
  micromamba create --yes --quiet --prefix "$PWD/.cache/kubernetes" --override-channels --channel conda-forge $packages >&2 &&
    echo "$packages" > .cache/kubernetes/packages
}

install_python() {
  local packages="playwright==1.66.1 paho-mqtt==2.2.0 psycopg==3.3.11 psycopg-binary==3.3.11 ruff==0.17.9 mypy==2.5.0"
  [ "$(cat tests/.venv/packages 2>/dev/null)" != "$packages" ] || return 0
  echo "Installing $packages into tests/.venv." >&2
  rm -rf tests/.venv
  # shellcheck disable=SC2086 # several words
  python3 -m venv tests/.venv && tests/.venv/bin/python -m pip install --quiet --disable-pip-version-check $packages &&
    echo "$packages" > tests/.venv/packages
}

install_node() {
  ! cmp -s tests/package.json tests/node_modules/.package.json || return 0
  echo "Installing mqtt.js, axe, eslint and the TypeScript checker into tests/node_modules." >&2
  (cd tests && npm install --silent --no-package-lock --no-audit --no-fund) &&
    cp tests/package.json tests/node_modules/.package.json
}

for part in "$@"; do
  case $part in
    system) install_system ;;
    tests)
      install_nextest
      # Without these packages, some tests are skipped, and they fail in CI.
      install_python || echo "setup.sh: the packages for Python are not installed (Debian: apt install python3-venv)" >&2
      install_node || echo "setup.sh: the packages for Node.js are not installed (Debian: apt install npm)" >&2
      ;;
    kubernetes)
      # Without these programs, some checks of scripts/deployment.py are skipped, and they fail in CI.
      install_kubernetes || echo "setup.sh: Helm and Kubernetes are not installed (they need micromamba)" >&2
      ;;
    *) echo "setup.sh: the arguments are 'tests', 'kubernetes' and 'system', not '$part'" >&2 && exit 2 ;;
  esac
done
