#!/bin/sh
# Usage: sh install.sh.txt URL [EXTRA]...
# Installs, upgrades or repairs spikemesh for the current user. URL is the folder that this script has come from.
# To uninstall, delete $folder and ~/.local/bin/spikemesh.
set -eu

# Usage: download FILE SHA256 PARTS
download() {
  for part in $3; do
    if command -v curl >/dev/null; then curl -fsSL --proto-redir '=https' "$url/$part"; else wget -nv -O - "$url/$part"; fi
  done >"$1"
  if command -v sha256sum >/dev/null; then found=$(sha256sum "$1"); else found=$(shasum -a 256 "$1"); fi
  if [ "${found%% *}" != "$2" ]; then
    echo "A download has the wrong SHA-256, so nothing was installed. Try again, or tell the organizer." >&2
    exit 1
  fi
}

main() {
  url=${1:?pass the URL of the folder that has this script}
  folder="$HOME/.local/share/spikemesh/program"
  system="$(uname -s)-$(uname -m)"
  case $system in
@CASES@
    *)
      echo "This installer has no wheel for your system ($system), only for: @SYSTEMS@." >&2
      exit 1
      ;;
  esac

  echo "Installing spikemesh from $url into $folder"
  mkdir -p "$folder"
  cd "$folder"
  download system.tar.gz "$sha256" "$parts"
  download common.tar.gz '@COMMON_SHA256@' '@COMMON_PARTS@'
  tar -xzf system.tar.gz
  tar -xzf common.tar.gz

  # uv downloads its own Python, and keeps everything in this folder.
  export UV_PYTHON_INSTALL_DIR="$folder/python" UV_CACHE_DIR="$folder/cache" UV_MANAGED_PYTHON=1 UV_NO_CONFIG=1
  ./uv run --isolated --no-project --python "$python" install.py "$wheel" "$@"
}

# The braces come last, so that an incomplete download does nothing.
{ main "$@"; }
