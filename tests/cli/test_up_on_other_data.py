"""Ports follow the data directory, also in a folder that has started another system."""

from tests.cli.test_up_again import up  # noqa: F401


def test_a_folder_with_ports_of_its_own_takes_those_of_the_data(up, tmp_path):  # noqa: F811
    config = f'data = "{tmp_path}/disk"'
    production, trial = up("release1", config=config).ports, up("release2").ports
    assert up("release2", config=config).ports == production != trial
