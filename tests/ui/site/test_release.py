"""A release is read only as its hashes describe it."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from spikemesh import __version__
from spikemesh.errors import DataError, InvalidData
from spikemesh.ui.site.release import fetch_release, read_origin
from testbed.installer.host import serve, write_certificate, write_stand_in_release


def test_large_archive_comes_in_parts_and_each_is_checked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("spikemesh.ui.site.installer.PART_BYTES", 10_000)
    origin = read_origin(str(write_stand_in_release(tmp_path, wheel=random.Random(0).randbytes(25_000))))
    parts = fetch_release(origin).parts
    assert len(parts) == 3 and max(map(len, parts.values())) == 10_000
    for name, content in parts.items():
        (tmp_path / name).write_bytes(content[:-1])
        with pytest.raises(InvalidData, match="wrong SHA-256"):
            fetch_release(origin)
        (tmp_path / name).write_bytes(content)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("spikemesh.whl", "a;reboot"),
        ("spikemesh.whl", "../a.whl"),
        ('"python":"3.12', '"python":"3.12\\n'),
        ('"torch"', '"--index-url"'),
        ("Linux-x86_64", "*"),
        ('"num_parts":1', '"num_parts":1000000'),
        ("{", "<html>"),
        (__version__, "0.1"),
    ],
)
def test_hostile_or_foreign_index_is_refused(tmp_path: Path, old: str, new: str) -> None:
    index = write_stand_in_release(tmp_path) / "release.txt"
    index.write_text(index.read_text().replace(old, new))
    with pytest.raises(InvalidData):
        fetch_release(read_origin(str(tmp_path)))


@pytest.mark.long
def test_redirect_to_http_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = write_stand_in_release(tmp_path / "release")
    certificate = write_certificate(tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    with serve(folder, certificate=certificate) as secure, serve(folder) as plain:
        assert fetch_release(read_origin(secure.url)).parts
        secure.redirects["release.txt"] = plain.url
        with pytest.raises(DataError, match="without HTTPS"):
            read_origin(secure.url)
    assert not plain.requests
