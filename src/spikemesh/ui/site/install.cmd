@echo off
rem Usage: install.cmd URL [EXTRA]...
rem Installs, upgrades or repairs spikemesh for the current user. URL is the folder that this script has come from.
rem To uninstall, delete the folder below, and spikemesh.exe in AppData\Local\Microsoft\WindowsApps.
rem There are no labels here, because cmd can miss them once git has changed the line endings.
setlocal
set "url=%~1"
set "folder=%LOCALAPPDATA%\spikemesh\program"
set "system=Windows-%PROCESSOR_ARCHITECTURE%"
set "wheel="
@CASES@
if not defined wheel (
  echo This installer has no wheel for your system, %system%, only for: @SYSTEMS@.
  exit /b 1
)
if not defined url (
  echo Pass the URL of the folder that has this script.
  exit /b 1
)

echo Installing spikemesh from %url% into "%folder%"
if not exist "%folder%" mkdir "%folder%"
cd /d "%folder%"
if errorlevel 1 exit /b 1
curl -fsSL --proto-redir =https --fail-early %parts% >system.tar.gz
if errorlevel 1 exit /b 1
curl -fsSL --proto-redir =https --fail-early @COMMON_PARTS@ >common.tar.gz
if errorlevel 1 exit /b 1

rem The PATH may also have the find of Unix, which does something else.
set "is_wrong="
certutil -hashfile system.tar.gz SHA256 >system.sha256
%SystemRoot%\System32\find.exe "%sha256%" <system.sha256 >nul
if errorlevel 1 set "is_wrong=1"
certutil -hashfile common.tar.gz SHA256 >common.sha256
%SystemRoot%\System32\find.exe "@COMMON_SHA256@" <common.sha256 >nul
if errorlevel 1 set "is_wrong=1"
if defined is_wrong (
  echo A download has the wrong SHA-256, so nothing was installed. Try again, or tell the organizer.
  exit /b 1
)
tar -xzf system.tar.gz
if errorlevel 1 exit /b 1
tar -xzf common.tar.gz
if errorlevel 1 exit /b 1

rem uv downloads its own Python, and keeps everything in this folder.
set "UV_PYTHON_INSTALL_DIR=%folder%\python"
set "UV_CACHE_DIR=%folder%\cache"
set "UV_MANAGED_PYTHON=1"
set "UV_NO_CONFIG=1"
.\uv.exe run --isolated --no-project --python %python% install.py %wheel% %*
exit /b %errorlevel%
