#!/bin/sh
# Installs, upgrades or repairs spikemesh for the current user. This runs the code that the organizer has put at $url.
# To uninstall, delete $folder and ~/.local/bin/spikemesh.
set -eu

download() {
  if command -v curl >/dev/null; then curl -fsSL "$url/$1" >"$1"; else wget -nv -O - "$url/$1" >"$1"; fi
}

main() {
  url='@URL@'
  folder="$HOME/.local/share/spikemesh/program"
  system="$(uname -s)-$(uname -m)"
  case $system in
@CASES@
    *)
      echo "The organizer has no wheel for your system ($system), only for: @SYSTEMS@." >&2
      exit 1
      ;;
  esac

  echo "Installing spikemesh from $url into $folder"
  mkdir -p "$folder"
  cd "$folder"
  download "uv-$system.tar.gz"
  download constraints.txt
  download install.py
  tar -xzf "uv-$system.tar.gz"

  # uv downloads its own Python, and keeps everything in this folder.
  export UV_PYTHON_INSTALL_DIR="$folder/python" UV_CACHE_DIR="$folder/cache" UV_MANAGED_PYTHON=1 UV_NO_CONFIG=1
  ./uv run --isolated --no-project --python "$python" install.py "$url" "$wheel" @ADDITIONS@ "$@"
}

# The braces come last, so that an incomplete download does nothing.
{ main "$@"; }
