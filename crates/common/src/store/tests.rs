use std::os::unix::fs::MetadataExt;

use super::*;

const DISCARDED: Document<u32, Discard> = Document::new("number");
const REPORTED: Document<u32, Report> = Document::new("number");

#[test]
fn documents_persist_across_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path().join("deep/er")).unwrap();
    assert_eq!(store.load::<u32>("number").unwrap(), None);
    store.save("number", &1).unwrap();
    store.save("number", &2).unwrap();
    let again = Store::open(store.dir()).unwrap();
    assert_eq!(again.load("number").unwrap(), Some(2));
    again.remove("number").unwrap();
    again.remove("number").unwrap();
    assert_eq!(again.load::<u32>("number").unwrap(), None);
}

#[test]
fn a_document_that_has_not_changed_is_not_written_again() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    // Every write creates a new inode.
    let file_after = |number| {
        store.save("number", &number).unwrap();
        fs::metadata(store.path("number")).unwrap().ino()
    };
    let first = file_after(1);
    assert_eq!(file_after(1), first);
    assert_ne!(file_after(2), first);
}

#[test]
fn concurrent_saves_succeed() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    std::thread::scope(|threads| {
        for number in 0..8 {
            let store = store.clone();
            threads.spawn(move || (0..20).for_each(|_| store.save("number", &number).unwrap()));
        }
    });
    assert!(store.load::<u32>("number").unwrap().is_some());
}

#[test]
fn stalled_disk_does_not_block_other_tasks() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    // Opening a FIFO that has no reader blocks, which simulates a stalled disk.
    let stuck = dir.path().join("number.new");
    nix::unistd::mkfifo(&stuck, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .build()
        .unwrap();
    let saving = runtime.spawn(async move {
        let other = tokio::spawn(async {});
        (store.save("number", &1).is_ok(), other.is_finished())
    });
    std::thread::sleep(std::time::Duration::from_millis(100));
    let (sender, receiver) = std::sync::mpsc::channel();
    runtime.spawn(async move { sender.send(()).unwrap() });
    let progress = receiver.recv_timeout(std::time::Duration::from_secs(10));
    drop(File::open(&stuck).unwrap());
    let (_, other_finished) = runtime.block_on(saving).unwrap();
    assert!(progress.is_ok() && other_finished);
}

#[test]
fn a_missing_document_is_empty() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::at(dir.path().join("absent"));

    assert_eq!(DISCARDED.load(&store), 0);
    assert_eq!(DISCARDED.load_if_present(&store), None);
    assert_eq!(REPORTED.load(&store).unwrap(), 0);
    assert_eq!(REPORTED.load_if_present(&store).unwrap(), None);
}

#[test]
fn a_malformed_document_is_discarded_or_reported_but_kept() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    store.save("number", "text").unwrap();

    assert_eq!(DISCARDED.load(&store), 0);
    let error = REPORTED.load(&store).unwrap_err();
    assert!(matches!(error, StoreError::Malformed { .. }), "{error}");
    assert_eq!(store.load("number").unwrap(), Some("text".to_owned()));
}

const NAMES: Document<Vec<u32>, Discard> = Document::new("names").holding("its names", "add them");
const KEY: Document<u32, Report> = Document::new("key").holding("its key", "ask for another");

#[test]
fn a_damaged_document_is_kept_and_reported_until_it_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let aside = dir.path().join("names.json.damaged");

    for damaged in ["[1, 2", ""] {
        let store = Store::at(dir.path());
        fs::write(store.path("names"), damaged).unwrap();
        assert_eq!(NAMES.load_if_present(&store), None);
        let warning = &store.warnings()[0];
        assert!(warning.message.contains("its names") && !warning.is_outage);

        NAMES.save(&store, &vec![3]).unwrap();
        NAMES.save(&store, &vec![4]).unwrap();
        assert_eq!(fs::read_to_string(&aside).unwrap(), damaged);
        assert!(store.warnings()[0].message.contains("names.json.damaged"));
    }
    assert_eq!(files_in(dir.path()).unwrap().len(), 3);

    let restarted = Store::at(dir.path());
    assert_eq!(NAMES.load(&restarted), [4]);
    assert!(restarted.warnings()[0].remedy.contains("add them"));
    fs::remove_file(aside).unwrap();
    assert_eq!(restarted.warnings(), []);
}

#[test]
fn a_damaged_essential_document_is_an_outage_that_quotes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::at(dir.path());
    store.save("key", "hunter2").unwrap();

    let error = KEY.load(&store).unwrap_err().to_string();
    assert!(error.contains("ask for another") && !error.contains("hunter2"));
    let warning = &store.warnings()[0];
    assert!(warning.is_outage && !warning.message.contains("hunter2"));

    KEY.remove(&store).unwrap();
    assert!(dir.path().join("key.json.damaged").exists());
    assert!(!store.warnings()[0].is_outage);
}

#[test]
fn a_newer_document_is_neither_loaded_nor_replaced() {
    const ANY: Document<serde_json::Value, Discard> = Document::new("any");
    let dir = tempfile::tempdir().unwrap();
    let store = Store::at(dir.path());

    for first in ["[2]", r#"{"version": 1}"#, r#"{"version": "2"}"#] {
        fs::write(store.path("any"), first).unwrap();
        store.check_versions().unwrap();
        assert!(ANY.load_if_present(&store).is_some(), "{first}");
    }

    let newer = r#"{"more": [], "version": 2}"#;
    fs::write(store.path("any"), newer).unwrap();
    for result in [
        store.check_versions(),
        ANY.save(&store, &1.into()),
        ANY.remove(&store),
    ] {
        assert!(matches!(result, Err(StoreError::Newer { version: 2, .. })));
    }
    assert_eq!(ANY.load_if_present(&store), None);
    assert!(store.warnings()[0].is_outage);
    assert_eq!(fs::read_to_string(store.path("any")).unwrap(), newer);
}

#[test]
fn a_raised_format_is_written_into_its_own_file_only() {
    const RAISED: Document<serde_json::Value, Report> = Document::new("raised");
    let dir = tempfile::tempdir().unwrap();
    let store = Store::at(dir.path());

    RAISED.save(&store, &serde_json::json!({"a": 1})).unwrap();
    let stored = RAISED.load(&store).unwrap();
    assert_eq!(stored, serde_json::json!({"version": 2, "a": 1}));
    store.check_versions().unwrap();

    fs::copy(store.path("raised"), store.path("other")).unwrap();
    store.check_versions().unwrap_err();
}
