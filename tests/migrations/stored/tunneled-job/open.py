"""The token has its parts, and the friend takes the job over with its relay. No tunnel starts, as that needs the rig."""

import hashlib
import os
import ssl
from pathlib import Path

from anabranch.launcher.succession import take_over
from anabranch.sites import Token

text = Path("site2.token").read_text().strip()
token = Token.parse(text, "The file")
certificate = ssl.PEM_cert_to_DER_cert(Path("certificate.pem").read_text())
assert text.startswith("anabranch4.")
assert token.reveal() == text
assert (token.name, token.address, token.tunnel.relay) == ("site2", "https://127.0.0.1:24962", "http://127.0.0.1:24963")
assert token.fingerprint == hashlib.sha256(certificate).digest()

os.chdir("friend")
Path("state").rename(".anabranch")  # Git would ignore it under its own name.
_, record = take_over("site2-cf427a26")
assert (record.relay, record.seed, record.command) == (token.tunnel.relay, 938334059, ["python", "loop.py"])
