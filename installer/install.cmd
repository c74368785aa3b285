@echo off
rem Installs, upgrades or repairs spikemesh for the current user. This runs the code that the organizer has put at the URL.
rem To uninstall, delete the folder below, and spikemesh.exe in AppData\Local\Microsoft\WindowsApps.
setlocal
set "url=@URL@"
set "folder=%LOCALAPPDATA%\spikemesh\program"
set "system=Windows-%PROCESSOR_ARCHITECTURE%"
set "wheel="
@CASES@
if not defined wheel (
  echo The organizer has no wheel for your system, %system%, only for: @SYSTEMS@.
  exit /b 1
)

echo Installing spikemesh from %url% into "%folder%"
if not exist "%folder%" mkdir "%folder%"
cd /d "%folder%"
if errorlevel 1 exit /b 1
curl -fsSL --fail-early -O %url%/uv-%system%.tar.gz -O %url%/constraints.txt -O %url%/install.py
if errorlevel 1 exit /b 1
tar -xzf uv-%system%.tar.gz
if errorlevel 1 exit /b 1

rem uv downloads its own Python, and keeps everything in this folder.
set "UV_PYTHON_INSTALL_DIR=%folder%\python"
set "UV_CACHE_DIR=%folder%\cache"
set "UV_MANAGED_PYTHON=1"
set "UV_NO_CONFIG=1"
.\uv.exe run --isolated --no-project --python %python% install.py %url% "%wheel%" @ADDITIONS@ %*
exit /b %errorlevel%
