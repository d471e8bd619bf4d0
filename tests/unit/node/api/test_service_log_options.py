"""Checks that log options of services that nodes do not support are refused at once."""

import pytest
from msgspec.structs import replace

from common.config import DaemonConfig
from common.errors import Invalid, NotSupported
from common.model.service import ServiceSpec
from common.model.task import LogDriver
from node.api.cluster.log_options import check
from tests.support import build


def spec_with_log_driver(driver: str, **options: str) -> ServiceSpec:
    spec = build.service("web").spec
    named = {name.replace("_", "-"): value for name, value in options.items()}
    template = replace(spec.task_template, log_driver=LogDriver(name=driver, options=named))
    return replace(spec, task_template=template)


@pytest.mark.parametrize(
    ("spec", "error", "words"),
    [
        (
            spec_with_log_driver("json-file", max_size="abc"),
            Invalid,
            "service web: log option max-size = 'abc'",
        ),
        (
            spec_with_log_driver("json-file", odd="1"),
            NotSupported,
            "log option 'odd' is not supported",
        ),
        (spec_with_log_driver("gelf"), Invalid, "gelf-address is needed"),
        (spec_with_log_driver("jsonfile"), Invalid, "no log driver named 'jsonfile'"),
    ],
)
def test_invalid_log_options_of_services_are_refused(
    spec: ServiceSpec, error: type[Exception], words: str
) -> None:
    with pytest.raises(error, match=words):
        check(spec, DaemonConfig())


@pytest.mark.parametrize(
    "spec", [spec_with_log_driver("json-file", max_size="10m"), spec_with_log_driver("", odd="1")]
)
def test_valid_log_options_of_services_are_accepted(spec: ServiceSpec) -> None:
    check(spec, DaemonConfig())
    check(build.service("plain").spec, DaemonConfig())


def test_the_settings_of_the_daemon_complete_the_log_options() -> None:
    config = DaemonConfig(log_driver="gelf", log_opts={"gelf-address": "udp://127.0.0.1:12201"})
    check(spec_with_log_driver("gelf", tag="web"), config)
