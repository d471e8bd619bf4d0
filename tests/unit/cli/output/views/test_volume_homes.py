"""Tests what a deployment says about the places of its volumes."""

from types import SimpleNamespace

from cli.output.views.volume_homes import show_volume_homes


def test_the_files_that_are_left_on_one_node_get_one_warning(capsys):
    users = [("api", "media"), ("nginx", "media"), ("db", "rows"), ("other", "pages")]
    homes = [
        {"Service": name, "Volume": volume, "Node": "m1", "Left": ["m2"]} for name, volume in users
    ]
    show_volume_homes(SimpleNamespace(get=lambda _: homes), ["api", "db", "nginx"], news=["db"])
    warning = "api, db, nginx run without the files of media, rows on m2; see: shoal why api"
    assert capsys.readouterr() == ("", f"WARNING: {warning}\n")
