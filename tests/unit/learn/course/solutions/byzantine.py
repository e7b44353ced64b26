class Queen:
    def __init__(self, me: int, n: int, f: int, bit: int) -> None:
        self.n, self.f, self.bit = n, f, bit
        self.firm = False

    def speak(self, number: int) -> int | None:
        return self.bit

    def hear(self, number: int, heard: list[int | None]) -> None:
        if number % 2 == 0:
            self.bit = max((0, 1), key=heard.count)
            self.firm = heard.count(self.bit) > self.n / 2 + self.f
        elif not self.firm:
            self.bit = heard[number // 2] or 0

    def decide(self) -> int:
        return self.bit


class King(Queen):
    backed: int | None = None

    def speak(self, number: int) -> int | None:
        return self.backed if number % 3 == 1 else self.bit

    def hear(self, number: int, heard: list[int | None]) -> None:
        most = max((0, 1), key=heard.count)
        count = heard.count(most)
        if number % 3 == 0:
            self.backed = most if count >= self.n - self.f else None
        elif number % 3 == 1:
            self.bit = most if count > self.f else self.bit
            self.firm = count >= self.n - self.f
        elif not self.firm:
            self.bit = heard[number // 3] or 0
