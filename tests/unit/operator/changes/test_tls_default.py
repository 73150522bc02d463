"""A new cluster gets TLS, and any other one keeps its setting if the spec names none."""

import pytest

from dss_operator.changes.tls_default import TLS_ENABLED
from dss_operator.plan.plan import encoded_secret
from helpers.in_process.operator.backups import BackupLab
from helpers.in_process.operator.changes import NEW, scenario
from helpers.in_process.operator.reconciler import NS
from helpers.in_process.operator.tls import TlsLab, serving

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

UNSET = {"image": NEW, "lock": {"replicas": 1}, "tls": {}}
RESTORE = {"restoreFrom": {"s3": {"bucket": "bucket"}, "path": "made"}}
MODES = {False: {"off"}, True: {"require"}}
PVCS = "persistentvolumeclaims"
both_settings = pytest.mark.parametrize("enabled", [False, True])


def remove_all(lab, *plurals):
    for plural in plurals:
        for name in lab.api.names(plural):
            lab.api.remove(plural, name)


def remove_records(lab):
    """Make the volumes look like those of release 0.4.0."""
    for name in lab.api.names(PVCS):
        lab.api.get(PVCS, name)["metadata"]["annotations"].pop(TLS_ENABLED, None)


def add_user(lab, name, scheme, namespace=NS, cluster="demo"):
    meta = {"name": name, "namespace": namespace}
    spec = {"cluster": cluster, "clusterNamespace": NS}
    lab.api.add("dssusers", {"metadata": meta, "spec": spec})
    values = {"DSS_ENDPOINTS": f"{scheme}://demo-lock.ns.svc:8000"}
    lab.api.add("secrets", encoded_secret({"metadata": meta, "stringData": values}))


async def first_modes(lab):
    """Return the TLS modes of the first pods of a cluster."""
    await lab.run_rounds(2)
    return lab.modes()


def has_warning(lab):
    return any(condition["type"] == "SpecWarning" for condition in lab.status["conditions"])


@scenario
async def test_new_cluster__requires_tls_from_its_first_pod():
    lab = TlsLab(**UNSET)
    assert await first_modes(lab) == {"require"}
    await lab.converge()
    assert lab.status["endpoints"]["lock"].startswith("https://")
    assert (lab.api.evictions, has_warning(lab)) == ([], False)


@pytest.mark.parametrize("writes", range(1, 24, 2))
@scenario
async def test_operator_crashes_while_it_creates_the_cluster__it_still_gets_tls(writes):
    lab = TlsLab(**UNSET)
    lab.die_after(writes)
    lab.message = lambda kind: ""  # the first crash precedes the first condition
    await lab.run_rounds(1)
    lab.api.fault_by = lambda call: None
    assert (lab.kills, await first_modes(lab)) == (1, {"require"})


@both_settings
@pytest.mark.parametrize("lost", [(), ("status",), ("status", "statefulsets")])
@scenario
async def test_running_cluster_loses_the_field__no_pod_restarts(enabled, lost):
    """`kubectl replace` drops the value that an earlier CRD has stored as a default."""
    lab = await serving(tls={"enabled": enabled})
    pods = lab.uids("pods")
    remove_records(lab)
    lab.want(tls={})
    if "status" in lost:
        del lab.resource["status"]
    if "statefulsets" in lost:  # as with --cascade=orphan
        for name in lab.api.names("statefulsets"):
            del lab.api.objects["statefulsets", NS, name]
    lab.process()
    await lab.reconcile()
    template = lab.api.get("statefulsets", "demo-lock")["spec"]["template"]
    assert ("dss.io/tls" in template["metadata"].get("annotations", {})) == enabled
    if "statefulsets" not in lost:
        await lab.converge()
    assert (lab.uids("pods"), lab.modes()) == (pods, MODES[enabled])
    assert has_warning(lab) == (not enabled)


@pytest.mark.parametrize(
    ("enabled", "has_secrets", "has_records"),
    [
        (False, True, True), (False, False, True), (False, True, False), (False, False, False),
        (True, True, True), (True, False, True), (True, True, False),
    ],
)  # fmt: skip
@scenario
async def test_volumes_retained__the_next_cluster_keeps_the_setting(
    enabled, has_secrets, has_records
):
    lab = await serving(tls={"enabled": enabled})
    lab.recreate(**UNSET)
    if not has_secrets:
        remove_all(lab, "secrets")
    if not has_records:
        remove_records(lab)
    lab.process()
    assert await first_modes(lab) == MODES[enabled]


@scenario
async def test_volumes_of_an_earlier_release_without_its_secrets__the_users_show_the_setting():
    lab = await serving(tls={"enabled": True})
    lab.recreate(**UNSET)
    remove_all(lab, "secrets")
    remove_records(lab)
    add_user(lab, "shop", "https")
    assert await first_modes(lab) == {"require"}


@scenario
async def test_tls_turned_off_later__the_volumes_record_that():
    lab = await serving(**UNSET)
    lab.want(tls={"enabled": False})
    await lab.converge()
    lab.recreate(**UNSET)
    assert await first_modes(lab) == {"off"}


@scenario
async def test_plaintext_cluster_deleted_with_its_volumes__the_next_one_gets_tls():
    lab = await serving(tls={"enabled": False})
    lab.recreate(**UNSET)
    remove_all(lab, PVCS)
    assert await first_modes(lab) == {"require"}


@both_settings
@scenario
async def test_restore_with_retained_secrets__keeps_the_setting(enabled):
    lab = await serving(tls={"enabled": enabled})
    lab.recreate(**UNSET, **RESTORE)
    remove_all(lab, PVCS)
    lab.process()
    assert await first_modes(lab) == MODES[enabled]


@both_settings
@scenario
async def test_restore_with_only_its_users_left__follows_their_endpoints(enabled):
    lab = TlsLab(**UNSET, **RESTORE)
    add_user(lab, "shop", "https" if enabled else "http")
    add_user(lab, "unrelated", "http" if enabled else "https", cluster="other")
    assert await first_modes(lab) == MODES[enabled]


@both_settings
@scenario
async def test_restore_from_the_pvc_of_a_dssbackup__has_the_setting_of_its_cluster(enabled):
    backup = BackupLab(await serving(tls={"enabled": enabled}), to={"claimName": "saved"})
    backup.add_claim("saved")
    await backup.reconcile()
    stamp = "20270101T030000Z-5f3a9c"
    for name, modes in (("", MODES[enabled]), ("demo", MODES[enabled]), ("unrecorded", set())):
        path = f"{NS}/b/{NS}-{name}-{stamp}" if name else f"{NS}/b"
        lab = TlsLab(**UNSET, restoreFrom={"claimName": "saved", "path": path})
        lab.api.add(PVCS, backup.api.get(PVCS, "saved"))
        assert await first_modes(lab) == modes, path


@pytest.mark.parametrize("users", [[], [("a", "http"), ("b", "https")], [("a", "http", "team")]])
@scenario
async def test_restore_with_an_unknown_setting__creates_nothing_until_the_spec_has_one(users):
    lab = TlsLab(**UNSET, **RESTORE)
    for user in users:
        add_user(lab, *user)
    assert await first_modes(lab) == set()
    assert lab.condition("Progressing") == ("False", "InvalidSpec")
    assert "spec.tls.enabled: expected a value with restoreFrom" in lab.message("Progressing")
    lab.want(tls={"enabled": False})
    assert await first_modes(lab) == {"off"}


@pytest.mark.parametrize("remedy", [{"plaintext": True}, {"tls": {"secretName": "public"}}])
@scenario
async def test_ingress_that_an_earlier_crd_admitted__is_kept_with_a_warning(remedy):
    ingress = {"enabled": True, "host": "dss.example.com"}
    lab = await serving(ingress=ingress)
    assert lab.condition("SpecWarning") == ("True", "Plaintext")
    lab.api.remove("ingresses", "demo")
    await lab.converge()
    assert lab.api.has("ingresses", "demo")
    lab.want(ingress=ingress | remedy)
    await lab.converge()
    assert (has_warning(lab), lab.api.evictions) == (False, [])
