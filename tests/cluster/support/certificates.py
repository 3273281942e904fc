"""A test CA and the certificates that it issues."""

from pathlib import Path

from runstate_cluster.tls import ca


class Authority:
    """A CA in a directory. Each certificate that it issues gets its own subdirectory."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._made = 0
        self._authority = ca.Authority(folder)
        self.certificate = self._authority.certificate

    @staticmethod
    def for_clients(folder: Path) -> tuple[Path, dict[str, str]]:
        """Return the CA certificate for clients to trust, and the options for local nodes that serve HTTPS."""
        made = ca.Authority(folder, ca.CLIENTS)
        certificate, key = made.sign_host("all-https", ["127.0.0.1"], days=2)
        return made.certificate, {"https_certificate": str(certificate), "https_key": str(key)}

    def sign(self, name: str, days: float = 2) -> tuple[Path, Path]:
        """Issue a certificate and key for the DNS name `name`. Negative `days` gives an expired certificate."""
        self._made += 1
        folder = self._folder / str(self._made)
        folder.mkdir()
        made = self._authority.sign(name, days)
        certificate, key = (path.rename(folder / path.name) for path in made)
        return certificate, key
