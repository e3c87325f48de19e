//! Reads the product's source as token trees, without test code.

use std::fs;
use std::path::Path;

use proc_macro2::{Delimiter, TokenStream, TokenTree};
use syn::{Attribute, Item, Lit};

const UNSHIPPED_CRATES: [&str; 2] = ["sim", "testkit"];

/// The items of one module, without its child modules.
pub(crate) struct Module {
    /// The crate's directory in `crates`, or `""` for the binary.
    pub(crate) package: String,
    /// The module's path within the crate.
    pub(crate) path: String,
    pub(crate) tokens: Vec<Token>,
}

/// A [`TokenTree`] that slice patterns can look into.
pub(crate) enum Token {
    /// An identifier, a keyword, or an operator such as `=>`.
    Word(String),
    Text(String),
    Bytes(String),
    OtherLiteral,
    Group(Delimiter, Vec<Token>),
}

impl Token {
    pub(crate) fn is(&self, word: &str) -> bool {
        matches!(self, Self::Word(own) if own == word)
    }

    pub(crate) fn text(&self) -> Option<&str> {
        if let Self::Text(text) = self { Some(text) } else { None }
    }

    /// Returns the content of a group with this delimiter.
    pub(crate) fn group(&self, delimiter: Delimiter) -> Option<&[Token]> {
        match self {
            Self::Group(own, tokens) if *own == delimiter => Some(tokens),
            _ => None,
        }
    }
}

/// Loads the modules of the binary and of all shipped crates in `crates`.
pub(crate) fn load_product(root: &Path) -> Vec<Module> {
    let crates = fs::read_dir(root.join("crates")).unwrap().map(Result::unwrap);
    let crates = crates.map(|entry| (entry.file_name().into_string().unwrap(), entry.path()));
    let crates = crates.filter(|(name, _)| !UNSHIPPED_CRATES.contains(&name.as_str()));

    let mut modules = Vec::new();
    for (package, directory) in crates.chain([(String::new(), root.to_owned())]) {
        let directory = directory.join("src");
        for file in ["lib.rs", "main.rs"].map(|name| directory.join(name)) {
            if file.exists() {
                load_module(&package, "", read_items(&file), &directory, &mut modules);
            }
        }
    }
    modules
}

/// Loads a crate whose modules are all inline.
pub(crate) fn load_example(source: &str) -> Vec<Module> {
    let mut modules = Vec::new();
    let items = syn::parse_file(source).unwrap().items;
    load_module("example", "", items, Path::new(""), &mut modules);
    modules
}

fn read_items(file: &Path) -> Vec<Item> {
    let source = fs::read_to_string(file).unwrap_or_else(|error| panic!("{file:?}: {error}"));
    syn::parse_file(&source).unwrap_or_else(|error| panic!("{file:?}: {error}")).items
}

/// Adds a module and its descendants. `directory` has the files of its child modules.
fn load_module(
    package: &str,
    path: &str,
    items: Vec<Item>,
    directory: &Path,
    modules: &mut Vec<Module>,
) {
    let mut tokens = Vec::new();
    for mut item in items {
        if take_attributes(&mut item).iter().any(is_for_tests) {
            continue;
        }
        let Item::Mod(child) = item else {
            tokens.extend(convert(quote::ToTokens::into_token_stream(item)));
            continue;
        };
        let directory = directory.join(child.ident.to_string());
        let items = match child.content {
            Some((_, items)) => items,
            None if directory.join("mod.rs").exists() => read_items(&directory.join("mod.rs")),
            None => read_items(&directory.with_extension("rs")),
        };
        load_module(package, &format!("{path}::{}", child.ident), items, &directory, modules);
    }
    modules.push(Module { package: package.to_owned(), path: path.to_owned(), tokens });
}

/// Removes the outer attributes from the kinds of items that can contain names.
fn take_attributes(item: &mut Item) -> Vec<Attribute> {
    match item {
        Item::Const(item) => std::mem::take(&mut item.attrs),
        Item::Fn(item) => std::mem::take(&mut item.attrs),
        Item::Impl(item) => std::mem::take(&mut item.attrs),
        Item::Mod(item) => std::mem::take(&mut item.attrs),
        Item::Static(item) => std::mem::take(&mut item.attrs),
        _ => Vec::new(),
    }
}

fn is_for_tests(attribute: &Attribute) -> bool {
    let Ok(list) = attribute.meta.require_list() else { return attribute.path().is_ident("test") };
    let predicate = list.tokens.to_string();
    let mentions_tests = ["test", "fuzzing", "table_model"].iter().any(|it| predicate.contains(it));
    list.path.is_ident("cfg") && mentions_tests && !predicate.starts_with("not")
}

fn convert(stream: TokenStream) -> Vec<Token> {
    let mut tokens = Vec::new();
    for tree in stream {
        let token = match tree {
            TokenTree::Group(group) => Token::Group(group.delimiter(), convert(group.stream())),
            TokenTree::Ident(word) => Token::Word(word.to_string()),
            TokenTree::Literal(literal) => match Lit::new(literal) {
                Lit::Str(text) => Token::Text(text.value()),
                Lit::ByteStr(bytes) => Token::Bytes(String::from_utf8_lossy(&bytes.value()).into()),
                _ => Token::OtherLiteral,
            },
            TokenTree::Punct(punct) => match (tokens.last_mut(), punct.as_char()) {
                (Some(Token::Word(start)), end)
                    if matches!((start.as_str(), end), ("=", '>') | (":", ':')) =>
                {
                    start.push(end);
                    continue;
                }
                (_, symbol) => Token::Word(symbol.into()),
            },
        };
        tokens.push(token);
    }
    tokens
}
