"""The note by which `host --strategy auto` reaches a site."""

from anabranch.launcher.folder import SiteFolder


def test_consent_outlasts_the_command_that_wrote_it(tmp_path):
    assert SiteFolder(tmp_path).describe("").read_consent() is None
    for consent in ("exact", "auto"):
        SiteFolder(tmp_path).describe("").write_consent(consent)
        assert SiteFolder(tmp_path).describe("").read_consent() == consent
