def test_a_backup_without_a_terminal_names_the_other_ways_to_encrypt(cluster, tmp_path, monkeypatch):
    monkeypatch.delenv("KUBEFORT_PASSPHRASE", raising=False)
    result = cluster.kfctl("backup", tmp_path / "backup.tar", input="")
    assert result.exit_code != 0
    assert "KUBEFORT_PASSPHRASE, or pass --recipient" in result.stderr
    assert not (tmp_path / "backup.tar").exists()
