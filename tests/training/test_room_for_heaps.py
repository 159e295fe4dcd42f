from disttrain.worlds.process import memory


def test_processes_of_a_sharded_model_keep_freed_memory_only_where_there_is_room(monkeypatch):
    monkeypatch.setattr(memory, "capacity_bytes", lambda _: 24e9)
    assert memory.has_room_for_heaps(4 * 50_000_000, processes=4)
    assert not memory.has_room_for_heaps(4 * 300_000_000, processes=4)
