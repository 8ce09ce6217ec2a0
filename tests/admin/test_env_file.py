"""The forms that a file for `init --backup-env` may have, and the warnings about it."""

import subprocess

import pytest

from raftpay.admin.env_file import read_env_file


@pytest.fixture
def read(tmp_path):
    def read(text, **options):
        (tmp_path / "aws.env").write_text(text)
        return read_env_file(tmp_path / "aws.env", **options)

    return read


@pytest.mark.parametrize("is_for_compose", [False, True])
def test_a_colon_may_stand_for_the_equals_sign(read, is_for_compose):
    file = read('A: http://store:9000\nB: "x=y"\nC=a: b\n', is_for_compose=is_for_compose)

    assert (file.text, file.warnings) == ('A=http://store:9000\nB=x=y\nC="a: b"\n', [])


def test_a_reference_after_a_colon_is_left_to_compose(read):
    assert read("A: ${B}\n", is_for_compose=True).text == "A: ${B}\n"


@pytest.mark.parametrize("value", ["hush$$", "hush$NAME", '"hush${NAME}"'])
def test_what_compose_would_have_replaced_stays_with_a_warning(read, value):
    file = read(f"KEY={value}\n")

    (warning,) = file.warnings
    assert file.values == {"KEY": value.strip('"')}
    assert "KEY has $$ or $NAME" in warning
    assert "hush" not in warning.rpartition("aws.env")[2]


@pytest.mark.parametrize("value", ["'a$$b'", r"a\$b", "a$"])
def test_a_dollar_that_is_plainly_meant_gets_no_warning(read, value):
    assert read(f"KEY={value}\n").warnings == []


@pytest.mark.parametrize(
    ("text", "said"), [("", "no variables"), ("# a\n", "no variables"), ("AWS_ACCESS_KEY_ID=", "is empty")]
)
def test_a_failed_export_gets_a_warning(read, text, said):
    assert said in read(text).warnings[0]


@pytest.mark.parametrize(
    ("value", "is_for_compose"), [("a`echo b`", True), ("a`echo b`", False), ("a'`echo b`", False)]
)
def test_a_shell_does_not_run_backticks(processes, read, value, is_for_compose):
    text = read(f'KEY="{value}"\n', is_for_compose=is_for_compose).text

    assert subprocess.check_output(["sh", "-c", f'{text}printf %s "$KEY"'], text=True) == value
