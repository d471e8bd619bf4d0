"""Tests COPY and ADD by the rules of the Dockerfile reference.

A directory takes the place of the image.
"""

import io
import os
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from common.errors import Invalid, NotSupported
from worker.builder import build_context, context_paths, copy_instruction, copy_sources
from worker.builder.chmod_flag import parse_chmod
from worker.dockerfile.instructions import Copy, parse_instruction
from worker.dockerfile.parser import parse_single_line
from worker.images.tar.unpack import unpack

NOW = 1_700_000_000


class World:
    """A build context and an image."""

    def __init__(self, directory: Path) -> None:
        self.context, self.image = directory / "context", directory / "image"
        self.context.mkdir()
        self.image.mkdir()
        self._out = directory / "layer"
        self._roots = [os.open(path, os.O_PATH) for path in (self.context, self.image)]

    def close(self) -> None:
        for fd in self._roots:
            os.close(fd)

    def copy(self, text: str, *downloads: str) -> dict[str, tarfile.TarInfo]:
        """Run an instruction, and return the files of the new layer."""
        do = parse_instruction(parse_single_line(text), "\\")
        assert isinstance(do, Copy)
        more = [copy_sources.CopySource(root=self._roots[0], path=path) for path in downloads]
        found, _ = copy_sources.select_sources(self._roots[0], do, more)
        copy_instruction.write_copy_layer(self._out, self._roots[1], found, do, do.target, NOW)
        with tarfile.open(self._out) as tar:
            return {member.name: member for member in tar}

    def workdir(self, path: str) -> dict[str, tarfile.TarInfo]:
        copy_instruction.write_mkdir_layer(self._out, self._roots[1], [path], "", NOW)
        with tarfile.open(self._out) as tar:
            return {member.name: member for member in tar}

    def cache_key(self, text: str) -> str:
        do = parse_instruction(parse_single_line(text), "\\")
        assert isinstance(do, Copy)
        return copy_sources.select_sources(self._roots[0], do)[1]


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    world = World(tmp_path)
    for name in ("a.txt", "b.txt", "dir/c.txt", "dir/sub/d.md"):
        path = world.context / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(name)
    (world.context / "circle").symlink_to("circle")
    (world.image / "usr/lib").mkdir(parents=True)
    (world.image / "lib").symlink_to("usr/lib")
    (world.image / "tmp").mkdir()
    (world.image / "tmp").chmod(0o1777)
    (world.image / "file").write_text("x")
    (world.image / "dangling").symlink_to("later/on")
    yield world
    world.close()


@pytest.mark.parametrize(
    ("text", "files"),
    [
        ("COPY a.txt /new", ["new"]),
        ("COPY a.txt /new/", ["new/a.txt"]),
        ("COPY a.txt /tmp", ["tmp/a.txt"]),
        ("COPY *.txt /new/", ["new/a.txt", "new/b.txt"]),
        ("COPY dir /new", ["new/c.txt", "new/sub/d.md"]),
        ("COPY . /new", ["new/a.txt", "new/b.txt", "new/dir/c.txt", "new/dir/sub/d.md"]),
        ("COPY dir/*/d.md /new/", ["new/d.md"]),
        ("COPY --exclude=**/*.md dir /new", ["new/c.txt"]),
        ("COPY --exclude=** --exclude=!sub/d.md dir /new", ["new/sub/d.md"]),
        ("COPY --parents dir/sub/d.md a.txt /new/", ["new/a.txt", "new/dir/sub/d.md"]),
        ("COPY --parents dir/./sub /new/", ["new/sub/d.md"]),
        ("COPY a.txt /lib/x/y", ["usr/lib/x/y"]),
        ("COPY dir /dangling", ["later/on/c.txt", "later/on/sub/d.md"]),
        ("COPY a.txt /file", ["file"]),
        ("COPY ../a.txt /new", ["new"]),
        ("COPY a.txt b.txt /tmp", ["tmp/a.txt", "tmp/b.txt"]),
        ("COPY dir a.txt /new", ["new/a.txt", "new/c.txt", "new/sub/d.md"]),
        ("COPY *.nosuch /new/", []),
        ("COPY *.nosuch a.txt /new/", ["new/a.txt"]),
        ("COPY --parents **/*.txt /new/", ["new/a.txt", "new/b.txt", "new/dir/c.txt"]),
        ("COPY --parents ./dir/**/*.* /new/", ["new/dir/c.txt", "new/dir/sub/d.md"]),
        ("COPY --parents dir/./**/d.md /new/", ["new/sub/d.md"]),
        ("COPY --parents dir/** /new/", ["new/dir/c.txt", "new/dir/sub/d.md"]),
        ("COPY --parents no/** /new/", []),
        ("COPY --parents --exclude=dir/c.txt dir /new/", ["new/dir/sub/d.md"]),
        ("COPY --parents --exclude=dir/sub dir/sub/d.md a.txt /new/", ["new/a.txt"]),
        ("COPY --parents --exclude=sub/d.md dir/./* /new/", ["new/c.txt"]),
        ("COPY --parents --exclude=c.txt dir/*.txt /new/", ["new/dir/c.txt"]),
        ("COPY --parents d*/./sub/d.md /new/", ["new/sub/d.md"]),
        ("COPY --parents */./c.txt /new/", ["new/c.txt"]),
        ("COPY dir/*.nosuch /new/", []),
        ("COPY a.txt /dangling", ["later/on"]),
        ("COPY a.txt /dangling/b", ["later/on/b"]),
        ("COPY <<E /dangling\nE", ["later/on"]),
    ],
)
def test_copy_writes_files_to_the_documented_paths(
    world: World, text: str, files: list[str]
) -> None:
    members = world.copy(text)
    assert sorted(name for name, member in members.items() if member.isreg()) == files


def modes(members: dict[str, tarfile.TarInfo]) -> dict[str, tuple[int, str]]:
    return {name: (member.uid, oct(member.mode)) for name, member in members.items()}


def test_copied_directories_set_mode_and_owner_of_existing_directories(world: World) -> None:
    """Only the target directory keeps its own mode and owner."""
    (world.image / "app/sub/old").mkdir(parents=True)
    (world.image / "app").chmod(0o711)
    (world.context / "dir/sub").chmod(0o750)
    assert modes(world.copy("COPY --chown=7:7 dir /app")) == {
        "app": (0, "0o711"),
        "app/c.txt": (7, "0o644"),
        "app/sub": (7, "0o750"),
        "app/sub/d.md": (7, "0o644"),
    }


def test_the_target_directory_gets_the_time_of_the_last_copied_directory(world: World) -> None:
    os.utime(world.context / "dir", (5, 5))
    (world.image / "app").mkdir()
    for target in ("/app", "/new"):
        assert world.copy(f"COPY a.txt dir {target}")[target[1:]].mtime == 5
    assert world.copy("COPY a.txt /new/")["new"].mtime == NOW


@pytest.mark.parametrize(
    ("mode", "above"),
    [
        ("644", 0o755),
        ("777", 0o755),
        ("6755", 0o755),
        ("1770", 0o750),
        ("600", 0o700),
        ("go-w", 0o755),
    ],
)
def test_new_parent_directories_get_a_mode_that_lets_readers_enter(
    world: World, mode: str, above: int
) -> None:
    members = world.copy(f"COPY --chmod={mode} a.txt /new/sub/")
    assert [members[name].mode for name in ("new", "new/sub")] == [above, above]


def test_copy_parents_keeps_the_modes_of_source_directories(world: World) -> None:
    (world.context / "dir").chmod(0o700)
    found = modes(world.copy("COPY --parents dir/sub/d.md /tmp/"))
    assert (found["tmp"], found["tmp/dir"]) == ((0, "0o1777"), (0, "0o700"))
    world.context.chmod(0o700)
    assert modes(world.copy("COPY --parents . /tmp/"))["tmp"] == (0, "0o1777")


def test_directories_on_the_way_to_selected_files_change_no_existing_directory(
    world: World,
) -> None:
    (world.context / "dir/sub").chmod(0o700)
    (world.image / "tmp/dir").mkdir(mode=0o711)
    for words in ("--parents dir/sub/d.md", "--exclude=* --exclude=!dir/sub/d.md ."):
        found = modes(world.copy(f"COPY {words} /tmp/"))
        assert (found["tmp/dir"], found["tmp/dir/sub"]) == ((0, "0o711"), (0, "0o700"))


def test_copy_parents_copies_links_and_follows_those_that_a_path_names(world: World) -> None:
    (world.context / "alias").symlink_to("dir")
    assert world.copy("COPY --parents circle /")["circle"].issym()
    assert list(world.copy("COPY --parents alias/*.txt /")) == ["alias", "alias/c.txt"]


def test_new_directories_inherit_from_a_setgid_directory(world: World) -> None:
    """Copied files and directories do not: they get the attributes of their source."""
    os.chown(world.image / "usr", 0, 50)
    (world.image / "usr").chmod(0o2775)

    def groups(members: dict[str, tarfile.TarInfo]) -> list[str]:
        return [f"{member.mode:o} {member.gid}" for member in members.values()][1:]

    assert groups(world.workdir("/usr/a/b")) == ["2755 50", "2755 50"]
    assert groups(world.workdir("/usr/lib/a")) == ["755 0", "755 0"]
    assert groups(world.copy("COPY dir /usr/a/")) == ["2755 50", "644 0", "755 0", "644 0"]
    assert groups(world.copy("COPY --chown=1:2 a.txt /usr/a/")) == ["2755 2", "644 2"]


def test_add_writes_downloads_and_files_in_the_order_of_the_instruction(world: World) -> None:
    (world.context / "dir/a.txt").write_text("downloaded")
    sizes = [
        world.copy(f"ADD {words} /x/", "dir/a.txt")["x/a.txt"].size
        for words in ("https://web.test/a.txt a.txt", "a.txt https://web.test/a.txt")
    ]
    assert sizes == [len("a.txt"), len("downloaded")]


def test_chmod_does_not_apply_to_the_directories_for_an_archive(world: World) -> None:
    (world.context / "x.tar").write_bytes(make_archive(a_b="1"))
    found = world.copy("ADD --chmod=700 x.tar /x/")
    assert (found["x"].mode, found["x/a"].mode) == (0o755, 0o755)


@pytest.mark.parametrize(
    ("text", "file", "directory"),
    [
        ("0755", 0o755, 0o755),
        ("u=rwX,go=rX", 0o644, 0o755),
        ("+x", 0o755, 0o755),
        ("go-rx,g+w", 0o620, 0o720),
        ("o=u", 0o646, 0o757),
        ("a=r,u+ws,+t", 0o5644, 0o5644),
        ("u+x-w", 0o544, 0o555),
    ],
)
def test_chmod_accepts_octal_and_symbolic_modes(text: str, file: int, directory: int) -> None:
    change = parse_chmod(text)
    assert change is not None
    assert (oct(change(0o644, False)), oct(change(0o755, True))) == (oct(file), oct(directory))


@pytest.mark.parametrize(
    ("text", "before", "after"),
    [
        ("u=rwX,go=rX", 0o6755, 0o755),
        ("u=rx", 0o6755, 0o2555),
        ("g=u", 0o6755, 0o6775),
        ("a-x,a+X", 0o755, 0o755),
        ("o+t", 0o644, 0o644),
    ],
)
def test_chmod_treats_special_bits_as_buildkit_does(text: str, before: int, after: int) -> None:
    """For example, a copied program must not stay setuid after `--chmod=u=rwX,go=rX`."""
    change = parse_chmod(text)
    assert change is not None
    assert oct(change(before, False)) == oct(after)


@pytest.mark.parametrize(
    ("text", "paths"),
    [
        ("COPY a *.txt /x/", ["a", "*.txt"]),
        ("COPY --parents ./src/**/*.txt b /x/", ["./src", "b"]),
        ("COPY --parents **/*.txt /x/", ["."]),
        ("ADD https://web.test/f a /x/", ["a"]),
    ],
)
def test_only_paths_that_copy_needs_are_requested_from_the_client(
    text: str, paths: list[str]
) -> None:
    do = parse_instruction(parse_single_line(text), "\\")
    assert isinstance(do, Copy)
    assert context_paths.paths_needed_by_copy(do) == paths


def test_copy_chmod_does_not_change_existing_directories(world: World) -> None:
    members = world.copy("COPY --chmod=600 a.txt /tmp/deep/")
    assert [(name, oct(member.mode)) for name, member in members.items()] == [
        ("tmp", "0o1777"),
        ("tmp/deep", "0o700"),
        ("tmp/deep/a.txt", "0o600"),
    ]


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("COPY a.txt b.txt /new", "more than one source file"),
        ("COPY ../x /new", "stat x: file does not exist"),
        ("COPY a.txt/x /new", "stat a.txt/x: file does not exist"),
        ("COPY circle /new", "stat circle: file does not exist"),
        ("COPY dir /file", "cannot copy to non-directory: /file"),
        ("COPY dir /file/x", "cannot copy to non-directory: /file"),
        ("COPY dri/*.txt /new/", "stat dri: file does not exist"),
        ("COPY --parents dir/no /new/", "stat dir/no: file does not exist"),
        ("COPY --parents no/./* /new/", "stat no: file does not exist"),
        ("COPY --parents dir/[ /new/", "syntax error in pattern"),
        ("COPY --exclude=[ dir /new/", "--exclude: syntax error in pattern"),
        ("COPY --chmod=99 a.txt /x", "invalid chmod parameter: '99'"),
        ("COPY --chown=nobody a.txt /x", "unable to find user nobody"),
    ],
)
def test_invalid_copy_instructions_are_refused(world: World, text: str, why: str) -> None:
    with pytest.raises((Invalid, NotSupported), match=why):
        world.copy(text)


@pytest.mark.parametrize("target", ["/new/", "/tmp/"])
def test_a_file_and_a_directory_with_the_same_name_are_refused(world: World, target: str) -> None:
    """As in BuildKit. In the image, only one of the two would be left."""
    for name in ("1/x", "2/x/y"):
        path = world.context / name
        path.parent.mkdir(parents=True)
        path.touch()
    with pytest.raises(Invalid, match=f"cannot copy to non-directory: {target}x"):
        world.copy(f"COPY 1 2 {target}")
    with pytest.raises(Invalid, match=f"cannot overwrite directory {target}x with a file"):
        world.copy(f"COPY 2 1 {target}")
    with pytest.raises(Invalid, match=f"cannot copy to non-directory: {target}x"):
        world.copy(f"COPY --parents 1/./x 2/./x/y {target}")


def test_hard_links_connect_only_files_of_one_source(world: World) -> None:
    (world.context / "same.txt").hardlink_to(world.context / "a.txt")
    members = world.copy("COPY . /new/")
    assert members["new/same.txt"].linkname == "new/a.txt"
    members = world.copy("COPY a.txt same.txt /new/")
    assert members["new/same.txt"].isreg()


def test_hard_links_never_point_to_a_replaced_file(world: World) -> None:
    for name in ("in/lib", "in/usr/lib"):  # the same directory in the image
        (world.context / name).mkdir(parents=True)
        (world.context / name / "a").write_text(name)
    (world.context / "in/z").hardlink_to(world.context / "in/lib/a")
    assert world.copy("COPY in /")["z"].isreg()


def test_copy_does_not_follow_links_out_of_the_context_or_image(
    world: World, tmp_path: Path
) -> None:
    (tmp_path / "secret").write_text("secret")
    (world.context / "out").symlink_to("../../secret")
    (world.context / "root").symlink_to("/")
    (world.image / "away").symlink_to(tmp_path)
    with pytest.raises(Invalid, match="out: file does not exist"):
        world.copy("COPY out /new")
    assert "new/a.txt" in world.copy("COPY root /new")
    inside = str(tmp_path).strip("/")
    assert f"{inside}/a.txt" in world.copy("COPY a.txt /away/")


def test_the_build_cache_compares_names_contents_and_modes_of_files(world: World) -> None:
    """It does not compare their times."""
    before = world.cache_key("COPY dir /x")
    os.utime(world.context / "dir/c.txt", (1, 1))
    assert world.cache_key("COPY dir /x") == before
    (world.context / "dir/c.txt").write_text("dir/x.txt")
    assert world.cache_key("COPY dir /x") != before
    (world.context / "dir/c.txt").write_text("dir/c.txt")
    assert world.cache_key("COPY dir /x") == before
    (world.context / "dir/c.txt").chmod(0o755)
    changed = world.cache_key("COPY dir /x")
    assert changed != before
    assert world.cache_key("COPY --exclude=c.txt dir /x") not in (before, changed)
    (world.context / "b.txt").write_text("a.txt")
    assert world.cache_key("COPY a.txt /x/") != world.cache_key("COPY b.txt /x/")
    with pytest.raises(Invalid, match=r"excluded by \.dockerignore: stat no: file does not exist"):
        world.cache_key("COPY no /x")


def make_archive(**members: str) -> bytes:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w:gz") as tar:
        for name, text in members.items():
            member = tarfile.TarInfo(name.replace("_", "/"))
            member.size, member.uid = len(text), 7
            tar.addfile(member, io.BytesIO(text.encode()))
    return out.getvalue()


def test_add_unpacks_archives_and_copy_does_not(world: World) -> None:
    (world.context / "x.tar.gz").write_bytes(make_archive(a_b="1", lib_c="2"))
    assert "new/x.tar.gz" in world.copy("COPY x.tar.gz /new/")
    members = world.copy("ADD x.tar.gz /")
    assert (members["a/b"].uid, members["usr/lib/c"].size) == (7, 1)
    assert "x.tar.gz" in world.copy("ADD --unpack=false x.tar.gz /")
    whole = make_archive(a=os.urandom(4000).hex())
    (world.context / "half.tar.gz").write_bytes(whole[: len(whole) // 2])
    with pytest.raises(Invalid, match="damaged"):
        world.copy("ADD half.tar.gz /")


def test_add_copies_a_pipe_without_reading_from_it(world: World) -> None:
    os.mkfifo(world.context / "pipe")
    pipe = os.open(world.context / "pipe", os.O_RDWR)
    os.write(pipe, bytes(600))  # so that a wrong read fails, and does not wait forever
    assert world.copy("ADD pipe /new")["new"].isfifo()
    os.close(pipe)


def archive_with_links(*members: str) -> bytes:
    """Return an archive. "a/" is a directory, "a->b" and "a=b" are symbolic and hard links."""
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for text in members:
            name, symbolic, target = text.partition("->")
            name, hard, other = name.partition("=")
            member = tarfile.TarInfo(name.rstrip("/"))
            member.linkname, member.mode = target or other, 0o700
            if symbolic or hard:
                member.type = tarfile.SYMTYPE if symbolic else tarfile.LNKTYPE
            elif name.endswith("/"):
                member.type = tarfile.DIRTYPE
            tar.addfile(member)
    return out.getvalue()


@pytest.mark.parametrize(
    ("target", "members", "files"),
    [
        ("/", ["opt/x/", "l->opt/x", "l/a", "l/b/c"], ["opt/x/a", "opt/x/b/c"]),
        ("/", ["l->opt/x", "l/a"], ["opt/x/a"]),
        ("/", ["l->../../opt", "l/a"], ["opt/a"]),
        ("/", ["lib/a", "lib/d/", "lib/d/b"], ["usr/lib/a", "usr/lib/d/b"]),
        ("/new", ["usr/", "l->/usr/lib", "l/a", "l/", "l/b"], ["new/usr/lib/a", "new/usr/lib/b"]),
        ("/new", ["l->m", "m->n", "l/a", "h=l/a"], ["new/h", "new/n/a"]),
        ("/new", ["l->m", "l/a", "l->n", "l/a"], ["new/m/a", "new/n/a"]),
        ("/new", ["up->../../../etc", "up/a", "etc/b->..", "up/b/c"], ["new/c", "new/etc/a"]),
        ("/tmp", ["out/a", "out/lib/b"], ["tmp/usr/a", "tmp/usr/lib/b"]),
        ("/tmp", ["here/a"], ["tmp/v1/a"]),
    ],
)
def test_add_follows_links_in_archives_inside_the_target_directory(
    world: World, tmp_path: Path, target: str, members: list[str], files: list[str]
) -> None:
    """As in Docker, links are followed as if the target were the root directory."""
    (world.image / "tmp/out").symlink_to("/usr")
    (world.image / "tmp/here").symlink_to("/tmp/v1")
    (world.context / "x.tar").write_bytes(archive_with_links(*members))
    found = world.copy(f"ADD x.tar {target}/")
    inside = [name for name in found if name != target.strip("/")]
    assert all(name.startswith(target.lstrip("/")) for name in inside)
    assert sorted(n for n, one in found.items() if one.isreg() or one.islnk()) == files
    (tmp_path / "unpacked").mkdir()
    unpack(tmp_path / "layer", tmp_path / "unpacked", 1 << 20)
    assert all((tmp_path / "unpacked" / name).is_file() for name in files)


@pytest.mark.parametrize(
    ("members", "why"),
    [
        (["l->l", "l/a"], "more than 40 links"),
        (["l->m", "m->l", "l/"], "more than 40 links"),
        (["a", "a/b"], "cannot copy to non-directory: /a"),
        (["lib", "lib/b"], "cannot copy to non-directory: /lib"),
        (["file/b"], "cannot copy to non-directory: /file"),
        (["a/", "a->usr"], "cannot overwrite directory /a with a file"),
        (["usr->a"], "cannot overwrite directory /usr with a file"),
        ([".wh.usr/"], "mean removed files"),
        (["a/" * 1500 + "b"], "more than 256 directories deep"),
    ],
)
def test_archives_with_conflicting_paths_are_refused(
    world: World, members: list[str], why: str
) -> None:
    (world.context / "x.tar").write_bytes(archive_with_links(*members))
    with pytest.raises(Invalid, match=why):
        world.copy("ADD x.tar /")


@pytest.mark.parametrize("name", ["new", "lib", "usr/lib/new"])
def test_a_directory_replaces_an_earlier_file_of_the_same_archive(
    world: World, tmp_path: Path, name: str
) -> None:
    """As in Docker. `tar --append` writes such archives."""
    (world.context / "x.tar").write_bytes(archive_with_links(name, f"{name}/", f"{name}/a"))
    world.copy("ADD x.tar /")
    (tmp_path / "unpacked").mkdir()
    unpack(tmp_path / "layer", tmp_path / "unpacked", 1 << 20)
    assert (tmp_path / "unpacked" / name / "a").is_file()


def test_directories_in_an_archive_change_existing_directories_of_the_image(world: World) -> None:
    """As in Docker. Only the target keeps its attributes."""
    (world.context / "x.tar").write_bytes(
        archive_with_links("./", "sub/a", "sub/", "tmp/b", "tmp/")
    )
    assert modes(world.copy("ADD x.tar /"))["tmp"] == (0, "0o700")
    found = modes(world.copy("ADD x.tar /tmp/"))
    assert (found["tmp"], found["tmp/sub"]) == ((0, "0o1777"), (0, "0o700"))


@pytest.mark.parametrize("name", ["../x", "a/../../x", ".wh.x", "a/.wh..wh..opq"])
def test_archives_with_outside_paths_or_whiteouts_are_refused(world: World, name: str) -> None:
    (world.context / "x.tar.gz").write_bytes(make_archive(**{name: "1"}))
    with pytest.raises(Invalid, match=r"leads out|mean removed files"):
        world.copy("ADD x.tar.gz /")


def test_an_ignored_dockerfile_is_removed_from_the_build_context(world: World) -> None:
    (world.context / "dockerfile").write_text("FROM x")
    (world.context / ".dockerignore").write_text("dockerfile")
    root = os.open(world.context, os.O_PATH)
    assert build_context.read_dockerfile(root, "Dockerfile") == "FROM x"
    os.close(root)
    assert not (world.context / "dockerfile").exists()
    assert (world.context / ".dockerignore").exists()


def test_a_download_that_is_unpacked_has_its_own_cache_entry() -> None:
    texts = ("ADD https://x/y.tar /", "ADD --unpack=true https://x/y.tar /")
    packed, unpacked = (
        copy_instruction.flags_cache_key(parse_instruction(parse_single_line(text), "\\"))
        for text in texts
    )
    assert packed != unpacked


def test_a_checksum_for_a_local_file_is_refused(world: World) -> None:
    with pytest.raises(Invalid, match="--checksum needs a URL"):
        world.copy("ADD --checksum=sha256:00 a.txt /")


def test_add_keeps_the_content_of_sparse_files(world: World) -> None:
    member = tarfile.TarInfo("sparse")
    member.type, member.size = tarfile.GNUTYPE_SPARSE, 4
    head = bytearray(member.tobuf(tarfile.GNU_FORMAT))
    head[386:410] = b"%011o\0%011o\0" % (4096, 4)  # offset and size of the only piece
    head[483:495] = b"%011o\0" % 4100  # size with the hole
    head[148:156] = b" " * 8
    head[148:155] = b"%06o\0" % sum(head)
    (world.context / "a.tar").write_bytes(head + b"data".ljust(1536, b"\0"))
    added = world.copy("ADD a.tar /")["sparse"]
    assert (added.type, added.size) == (tarfile.REGTYPE, 4100)


@pytest.mark.parametrize(("owner", "uid"), [("root", 0), ("root:root", 0), ("7:root", 7)])
def test_the_owner_root_needs_no_entry_in_the_image(world: World, owner: str, uid: int) -> None:
    for name in ("passwd", "group"):
        (world.image / "etc" / name).unlink(missing_ok=True)
    made = world.copy(f"COPY --chown={owner} <<EOF /new\nEOF")["new"]
    assert (made.uid, made.gid) == (uid, 0)
