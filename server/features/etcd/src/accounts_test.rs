use super::*;

fn permission(kind: Type, key: &str, range_end: &str) -> Permission {
    Permission {
        perm_type: kind.into(),
        key: key.to_owned().into(),
        range_end: range_end.to_owned().into(),
    }
}

/// The user `ann` with the role `app`.
fn accounts(password: &'static str, key_permission: Vec<Permission>) -> Accounts {
    let ann = User {
        name: "ann".into(),
        password: password.into(),
        roles: vec!["app".to_owned()],
        options: None,
    };
    Accounts {
        enabled: false,
        users: vec![ann],
        roles: vec![Role {
            name: "app".into(),
            key_permission,
        }],
    }
}

fn imported(accounts: &Accounts) -> Stored {
    let mut stored = Stored::default();
    import(&mut stored, accounts).unwrap();
    stored
}

#[test]
fn an_import_grants_what_etcd_has_granted() {
    let useless = [("", "\0"), ("", "z"), ("", ""), ("b", "a")]
        .map(|(key, end)| permission(Type::Readwrite, key, end));
    assert_eq!(
        imported(&accounts("hash", useless.into())).roles[0].grants,
        []
    );

    let key = permission(Type::Read, "a/", "");
    let prefix = |kind| permission(kind, "a/", "a0");
    let stored = imported(&accounts(
        "hash",
        vec![key.clone(), prefix(Type::Read), prefix(Type::Write)],
    ));
    assert_eq!(
        permissions(&stored.roles[0]),
        [key, prefix(Type::Readwrite)]
    );
}

#[test]
fn a_grant_on_the_whole_tree_begins_at_the_first_key_of_etcd() {
    let whole = Grant {
        read: true,
        tree: KEYS.to_owned(),
        ..Grant::default()
    };
    let mut role = AccessRole {
        grants: vec![whole],
        ..AccessRole::default()
    };
    assert_eq!(permissions(&role), [permission(Type::Read, "\0", "\0")]);
    assert_eq!(
        revoke(&mut role, &Span::new(&"\0".into(), &"\0".into())),
        Ok(())
    );
}

#[test]
fn an_import_may_be_repeated_but_does_not_merge_other_accounts_of_the_same_name() {
    let reads = |key| {
        vec![
            permission(Type::Read, key, ""),
            permission(Type::Read, "z", ""),
        ]
    };
    let mut first = imported(&accounts("", reads("a")));
    first.roles[0].grants.reverse();
    let mut again = first.clone();
    import(&mut again, &accounts("", reads("a"))).unwrap();
    assert!(again == first);
    let mut without_role = accounts("", reads("a"));
    without_role.users[0].roles.clear();
    for (other, words) in [
        (accounts("", reads("b")), r#"role "app" with other rights"#),
        (
            accounts("hash", reads("a")),
            r#"user "ann" with other roles or another password"#,
        ),
        (without_role, r#"user "ann" with other roles"#),
    ] {
        let refusal = import(&mut first.clone(), &other).unwrap_err();
        assert!(refusal.message().contains(words), "{refusal}");
    }
}

#[test]
fn a_refusal_names_the_user_or_role() {
    let many = (0..=MAX_GRANTS)
        .map(|number| permission(Type::Read, &number.to_string(), ""))
        .collect();
    let mut spaced = accounts("hash", Vec::new());
    spaced.users[0].name = "ann ".into();
    for (accounts, words) in [
        (accounts("hash", many), r#"role "app" cannot"#),
        (spaced, r#"user "ann " cannot"#),
    ] {
        let refusal = import(&mut Stored::default(), &accounts).unwrap_err();
        assert!(refusal.message().contains(words), "{refusal}");
    }
}
