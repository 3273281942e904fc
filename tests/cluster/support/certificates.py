"""A test CA and the certificates that it issues."""

from pathlib import Path

from runstate_cluster.tls import ca


class Authority:
    """A certificate authority in a folder. Each certificate is put into a folder of its own, so there may be many."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._made = 0
        self._authority = ca.Authority(folder)
        self.certificate = self._authority.certificate

    @staticmethod
    def for_clients(folder: Path) -> tuple[Path, dict[str, str]]:
        """The certificate of an authority that clients believe, and the options of nodes on this machine with HTTPS."""
        made = ca.Authority(folder, ca.CLIENTS)
        certificate, key = made.sign_host("all-https", ["127.0.0.1"], days=2)
        return made.certificate, {"https_certificate": str(certificate), "https_key": str(key)}

    def sign(self, name: str, days: float = 2) -> tuple[Path, Path]:
        """The certificate whose DNS name is `name`, and its key. days: below 0 for one that has expired."""
        self._made += 1
        folder = self._folder / str(self._made)
        folder.mkdir()
        made = self._authority.sign(name, days)
        certificate, key = (path.rename(folder / path.name) for path in made)
        return certificate, key
