//! Loads each shipped crate's module tree as the compiler does, and drops test code.
//!
//! Code for all platforms and non-test features is kept, so the result is the same on every
//! machine.

use std::fs;
use std::path::{Path, PathBuf};

use crate::tokens::{Kind, Token, lex, split_commas};

const UNSHIPPED_CRATES: [&str; 2] = ["sim", "testkit"];

pub(crate) struct Module {
    /// The value of `module_path!()`.
    pub(crate) path: String,
    /// The file, relative to the workspace.
    pub(crate) file: String,
    /// The module's code, without its child modules.
    pub(crate) tokens: Vec<Token>,
}

impl Module {
    pub(crate) fn crate_name(&self) -> &str {
        self.path.split("::").next().unwrap()
    }

    pub(crate) fn location(&self, token: &Token) -> String {
        format!("{}:{}", self.file, token.line)
    }
}

pub(crate) fn load_workspace(root: &Path) -> Vec<Module> {
    let read = |file: &Path| fs::read_to_string(root.join(file)).ok();
    let crates = fs::read_dir(root.join("crates")).unwrap().map(|entry| entry.unwrap().file_name());
    let crates = crates.filter(|name| !UNSHIPPED_CRATES.iter().any(|unshipped| name == unshipped));
    let mut packages = vec![PathBuf::new(), PathBuf::from("protocol")];
    packages.extend(crates.map(|name| Path::new("crates").join(name)));
    packages.sort();

    let mut loader = Loader { read: &read, modules: Vec::new() };
    for package in packages {
        let Some(manifest) = read(&package.join("Cargo.toml")) else { continue };
        let manifest: toml::Table = manifest.parse().unwrap();
        let lib_has = |key| manifest.get("lib").is_some_and(|lib| lib.get(key).is_some());
        assert!(
            !lib_has("name") && !lib_has("path") && !manifest.contains_key("bin"),
            "{package:?}: modules.rs supports only the default names and paths of crate roots"
        );
        let name = manifest["package"]["name"].as_str().unwrap().replace('-', "_");
        for file in ["src/lib.rs", "src/main.rs"].map(|file| package.join(file)) {
            if root.join(&file).exists() {
                loader.load_file(&name, &file, package.join("src"));
            }
        }
    }
    loader.modules
}

/// Loads the crate `name` from files in memory. The first file is the crate root.
pub(crate) fn load_example(name: &str, files: &[(&str, &str)]) -> Vec<Module> {
    let read = |file: &Path| {
        files.iter().find(|(path, _)| Path::new(path) == file).map(|(_, text)| (*text).to_owned())
    };
    let mut loader = Loader { read: &read, modules: Vec::new() };
    loader.load_file(name, Path::new(files[0].0), PathBuf::new());
    loader.modules
}

struct Loader<'r> {
    read: &'r dyn Fn(&Path) -> Option<String>,
    modules: Vec<Module>,
}

/// The module that is being loaded.
struct Scope<'s> {
    path: &'s str,
    file: &'s Path,
    /// The directory with the files of child modules.
    directory: PathBuf,
    is_inline: bool,
}

impl Loader<'_> {
    fn load_file(&mut self, path: &str, file: &Path, directory: PathBuf) {
        let source = (self.read)(file).unwrap_or_else(|| panic!("{path}: cannot read {file:?}"));
        let tokens = lex(&file.display().to_string(), source.leak());
        self.load_module(&Scope { path, file, directory, is_inline: false }, &tokens);
    }

    fn load_module(&mut self, scope: &Scope<'_>, tokens: &[Token]) {
        let tokens = self.product_code(scope, tokens);
        let file = scope.file.display().to_string();
        self.modules.push(Module { path: scope.path.to_owned(), file, tokens });
    }

    /// Returns `tokens` without test code and child modules, and loads those modules.
    fn product_code(&mut self, scope: &Scope<'_>, mut tokens: &[Token]) -> Vec<Token> {
        let mut kept = Vec::with_capacity(tokens.len());
        let mut path_attribute = None;
        while let [first, rest @ ..] = tokens {
            tokens = rest;
            match (&first.kind, rest) {
                (Kind::Symbol("#"), [bang, attribute, ..])
                    if bang.is("!") && is_for_tests(attribute) =>
                {
                    return Vec::new();
                }
                (Kind::Symbol("#"), [attribute, item @ ..]) if is_for_tests(attribute) => {
                    tokens = skip_item(item);
                    path_attribute = None;
                    continue;
                }
                (Kind::Symbol("#"), [attribute, ..]) => {
                    path_attribute = path_in(scope, attribute).or(path_attribute);
                }
                (Kind::Word("mod"), [name, body, after @ ..]) if name.word().is_some() => {
                    self.load_child(scope, name.word().unwrap(), body, path_attribute.take());
                    tokens = after;
                    continue;
                }
                (Kind::Word("include"), [bang, ..]) if bang.is("!") => {
                    panic!("{:?}: modules.rs does not follow `include!`", scope.file)
                }
                (Kind::Group(delimiter, children), _) => {
                    let kind = Kind::Group(*delimiter, self.product_code(scope, children));
                    kept.push(Token { kind, line: first.line });
                    continue;
                }
                _ => {}
            }
            kept.push(first.clone());
        }
        kept
    }

    fn load_child(&mut self, parent: &Scope<'_>, name: &str, body: &Token, path: Option<&str>) {
        let module = format!("{}::{name}", parent.path);
        let explicit = path.map(|path| match parent.is_inline {
            true => parent.directory.join(path),
            false => parent.file.with_file_name(path),
        });
        let directory = parent.directory.join(name);
        if let Some(tokens) = body.group(b'{') {
            let directory = explicit.unwrap_or(directory);
            let scope = Scope { path: &module, file: parent.file, directory, is_inline: true };
            self.load_module(&scope, tokens);
        } else if let Some(file) = explicit {
            self.load_file(&module, &file, file.with_file_name(""));
        } else if (self.read)(&directory.join("mod.rs")).is_some() {
            self.load_file(&module, &directory.join("mod.rs"), directory);
        } else {
            self.load_file(&module, &directory.with_extension("rs"), directory);
        }
    }
}

/// Returns the value of a `#[path = "..."]` attribute.
fn path_in(scope: &Scope<'_>, attribute: &Token) -> Option<&'static str> {
    match attribute.group(b'[')? {
        [name, _, value] if name.is("path") => value.text(),
        [name, arguments] if name.is("cfg_attr") => {
            let has_path = arguments.children()?.iter().any(|token| token.is("path"));
            assert!(!has_path, "{:?}: modules.rs does not follow a conditional path", scope.file);
            None
        }
        _ => None,
    }
}

fn is_for_tests(attribute: &Token) -> bool {
    match attribute.group(b'[') {
        Some([name]) => name.is("test"),
        Some([name, predicate]) if name.is("cfg") => {
            predicate.children().and_then(evaluate_cfg) == Some(false)
        }
        _ => false,
    }
}

/// Evaluates a predicate for a shipped build. `None` if it depends on the platform or a feature.
fn evaluate_cfg(predicate: &[Token]) -> Option<bool> {
    match predicate {
        [name] => matches!(name.word()?, "test" | "fuzzing" | "table_model").then_some(false),
        [name, _, value] => (name.is("feature") && value.text()? == "testing").then_some(false),
        [operator, operands] => {
            let values: Vec<_> = split_commas(operands.children()?).map(evaluate_cfg).collect();
            let decisive = match operator.word()? {
                "not" => return values[0].map(|value| !value),
                operator => operator == "any",
            };
            match values.contains(&Some(decisive)) {
                true => Some(decisive),
                false => (!values.contains(&None)).then_some(!decisive),
            }
        }
        _ => None,
    }
}

/// Returns the tokens after the item, statement, field or match arm that starts `tokens`.
fn skip_item(tokens: &[Token]) -> &[Token] {
    // Generic parameters of these items can have commas.
    const KEYWORDS: [&str; 9] =
        ["fn", "impl", "struct", "enum", "trait", "type", "const", "static", "let"];
    let mut ends_at_comma = true;
    for (index, token) in tokens.iter().enumerate() {
        let rest = &tokens[index + 1..];
        ends_at_comma &= !KEYWORDS.iter().any(|keyword| token.is(keyword));
        let continues = rest
            .first()
            .is_some_and(|next| ["else", "=", "=>", ".", ";"].iter().any(|symbol| next.is(symbol)));
        let ends_block = token.group(b'{').is_some() && !continues;
        if token.is(";") || ends_block || (token.is(",") && ends_at_comma) {
            return rest;
        }
    }
    &[]
}

#[test]
fn module_paths_follow_declarations_and_not_file_names() {
    let files = [
        ("lib.rs", r#"mod a; mod b; #[path = "x/y.rs"] pub(crate) mod c; mod d { mod e; }"#),
        ("a.rs", r#"mod f; #[path = "z.rs"] mod g;"#),
        ("a/f.rs", ""),
        ("z.rs", ""),
        ("b/mod.rs", "fn f() { mod h {} }"),
        ("x/y.rs", "mod i;"),
        ("x/i.rs", ""),
        ("d/e.rs", ""),
    ];
    let modules = load_example("k", &files);
    let found: Vec<_> =
        modules.iter().map(|module| format!("{}={}", module.path, module.file)).collect();
    let expected = "k::a::f=a/f.rs k::a::g=z.rs k::a=a.rs k::b::h=b/mod.rs k::b=b/mod.rs \
                    k::c::i=x/i.rs k::c=x/y.rs k::d::e=d/e.rs k::d=lib.rs k=lib.rs";
    assert_eq!(found.join(" "), expected);
}

#[test]
fn only_test_code_is_dropped() {
    let source = r#"
        #[cfg(test)] mod missing;
        #[cfg(any(test, feature = "testing"))] fn f<A, B>() { "test" }
        const A: &str = "1";
        #[cfg(all(unix, test))] const B: [&str; 1] = ["test"];
        #[cfg(not(test))] fn g() { "2" }
        #[cfg(any(test, unix))] fn h() {
            #[cfg(fuzzing)] if a { "test" } else { "test" }
            match a { #[cfg(test)] A { .. } => "test", B => "3" }
        }
        #[test] fn i() { "test" }
        mod j { #![cfg(test)] const C: &str = "test"; }"#;
    let mut texts = Vec::new();
    for module in load_example("k", &[("lib.rs", source)]) {
        crate::tokens::visit_groups(&module.tokens, &mut |tokens| {
            texts.extend(tokens.iter().filter_map(Token::text));
        });
    }
    assert_eq!(texts, ["1", "2", "3"]);
}
