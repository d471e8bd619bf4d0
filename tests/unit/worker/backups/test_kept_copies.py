import asyncio

from worker.backups import kept_copies
from worker.backups.kept_copies import KeptCopies


async def test_a_copy_is_given_out_once_or_deleted_after_its_time(tmp_path, monkeypatch):
    monkeypatch.setattr(kept_copies, "run_in_own_thread", lambda work: work())
    kept, pool = KeptCopies(), tmp_path / "pool"
    (pool / "file").mkdir(parents=True)
    kept.put(["a", "b"], pool, tmp_path, 100)
    await asyncio.sleep(60)
    kept.take(["a"], pool)
    assert not pool.exists()
    kept.take(["b", "a"], pool)
    kept.put(["a", "b"], pool, tmp_path, 100)
    await asyncio.sleep(60)
    assert len([*tmp_path.glob("*/file")]) == 1
    await asyncio.sleep(60)
    kept.take(["a", "b"], pool)
    assert [*tmp_path.iterdir()] == []
