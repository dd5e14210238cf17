import pytest

from anabranch.migrations.launcher import upgrade_job_record


@pytest.mark.parametrize("stored", ["/home/a/old/.anabranch/site2-1f", "C:\\old\\.anabranch\\site2-1f"])
@pytest.mark.parametrize(("folder", "prefix"), [("moved", ""), ("job-site2-1f", "../")])
def test_site_that_has_taken_over_is_found_after_its_folder_has_moved(stored, folder, prefix):
    fields = upgrade_job_record({"format": 4, "site_folder": stored}, folder)
    assert fields == {"site_folder": f"{prefix}.anabranch/site2-1f"}
