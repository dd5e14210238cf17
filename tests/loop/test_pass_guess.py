"""The guess of the backward pass that completes a gradient."""

from anabranch.loop.site.pass_guess import PassGuess


def take_step(guess, passes):
    verdicts = [guess.count(0) for _ in range(passes)]
    guess.end_step()
    return verdicts


def test_short_step_at_the_end_of_an_epoch_does_not_make_the_next_one_send_too_soon():
    guess = PassGuess(2, 2)
    assert take_step(guess, 3) == [False] * 3
    assert take_step(guess, 3) == [False, False, True]
    assert take_step(guess, 1) == [False]
    assert take_step(guess, 3) == [False, False, True]
    assert guess.list_unused() == [1]


def test_pause_doubles_while_the_guesses_stay_wrong():
    guess, pauses = PassGuess(1, 2), []
    for right_guesses in (0, 0, 3, 20):
        for _ in range(right_guesses):
            guess.note_result(is_right=True)
        guess.note_result(is_right=False)
        pauses.append(0)
        while guess.is_paused:
            take_step(guess, 1)
            pauses[-1] += 1
    assert pauses == [2, 4, 8, 2]
