//! Tables with typed columns, against a fake node.

use crate::commands::fake_test::Fake;
use crate::commands::load::load_test::load;

/// The documents of a table by its column `id`, or the error.
async fn typed(fake: &Fake, table: &str, flags: &str) -> Result<Vec<String>, String> {
    let flags: Vec<&str> = ["--key", "id"]
        .into_iter()
        .chain(flags.split_whitespace())
        .collect();
    let (entries, error) = load(fake, table.as_bytes(), &flags).await;
    match error {
        Some(error) => Err(error),
        None => Ok(entries.into_iter().map(|(_, value)| value).collect()),
    }
}

#[tokio::test]
async fn each_column_gets_its_type_and_empty_cells_are_null() {
    let table = "id;Price;sold;tags;zip\na;1.234,50;YES;\"[1,\n 2]\";01234\nb;NA; ;;\n";
    let flags = "--type price=number --type sold=boolean --type tags=json --decimal-comma";
    assert_eq!(
        typed(&Fake::start().await, table, flags).await.unwrap(),
        [
            r#"{"id":"a","Price":1234.50,"sold":true,"tags":[1,2],"zip":"01234"}"#,
            r#"{"id":"b","Price":null,"sold":null,"tags":null,"zip":""}"#,
        ]
    );
}

#[tokio::test]
async fn one_code_keeps_its_whole_column_text() {
    let fake = Fake::start().await;
    let flags = "--detect-numbers --type kept=text --batch 1";
    for code in [
        "01234",
        "+4131",
        "612 345 678",
        "12E3",
        "4111111111111111",
        "n/a",
    ] {
        let table = format!("id,n,c,homeZips,kept\n1,-0.5,7,8001,1\n2,,{code},3011,2\n");
        assert_eq!(
            typed(&fake, &table, flags).await.unwrap()[0],
            r#"{"id":"1","n":-0.5,"c":"7","homeZips":"8001","kept":"1"}"#,
            "{code}"
        );
    }
}

#[tokio::test]
async fn what_does_not_fit_is_refused_with_its_place() {
    let fake = Fake::start().await;
    let deep = format!("id;n\na;{}{}\n", "[".repeat(127), "]".repeat(127));
    for (table, flags, words) in [
        (
            "id,n\na,1\nb,9 kg\n",
            "--type n=number",
            "line 3: `9 kg` in column `n`",
        ),
        ("id;n\na;1,5\n", "--type n=number", "--decimal-comma"),
        (
            "id;n\na;1\nb;1.500\n",
            "--detect-numbers --batch 1",
            "--decimal-point",
        ),
        ("id,n\na,maybe\n", "--type n=boolean", "no boolean"),
        (
            "id;n\na;1,\"id\":2\n",
            "--type n=json",
            "not exactly one value",
        ),
        (&deep, "--type n=json", "levels deep"),
        ("id,n\na,1\n", "--type m=number", "this row has: id, n"),
        ("id,n\na,1\n", "--type n=number --type N=text", "two types"),
        ("{\"id\":1}", "--type n=number", "not a table"),
        ("{\"id\":1}", "--detect-numbers", "not a table"),
    ] {
        let error = typed(&fake, table, flags).await.unwrap_err();
        assert!(error.contains(words), "{error}");
        assert!(fake.state.lock().unwrap().map.is_empty(), "{table}");
    }
}

#[tokio::test]
async fn a_resumed_load_keeps_its_types() {
    let fake = Fake::start().await;
    let dir = tempfile::tempdir().unwrap();
    let position = format!("--position {}", dir.path().join("position").display());
    let detect = format!("{position} --detect-numbers");
    typed(&fake, "id,n\na,1\n", &detect).await.unwrap();
    for (table, flags) in [
        ("id,n\na,1\nb,2\n", &position),
        ("id,n\na,1\nb,02\n", &detect),
    ] {
        let error = typed(&fake, table, flags).await.unwrap_err();
        assert!(error.contains("--type n=number then"), "{error}");
    }
    let rest = typed(&fake, "id,n\na,1\nb,2\n", &detect).await.unwrap();
    assert_eq!(rest, [r#"{"id":"b","n":2}"#]);
}
