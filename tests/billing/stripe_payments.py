"""Sends Stripe's events to the receiver of docs/billing/payments.md, before a real server."""

import hmac
import json
import re
import time
from itertools import permutations

from selling import FIRST_JOB, GUIDE, SHOW, STRIPE_RECEIVER, Shop, blocks, post
from stripe_sdk import load_sdk

SECRET = "whsec_of_the_tests_and_not_base64"
METADATA = json.loads(blocks(GUIDE, "json")[1])
CENTS = 4000


def event(kind, **subject):
    return {"id": "evt_1", "object": "event", "livemode": True, "type": kind, "data": {"object": subject}}


def payment(**changes):
    fields = {"id": "pi_acme", "amount": CENTS, "amount_received": CENTS, "metadata": METADATA}
    return event("payment_intent.succeeded", object="payment_intent", **fields | changes)


def checkout(kind="completed", status="paid", **changes):
    fields = {"id": "cs_acme", "mode": "payment", "payment_intent": "pi_acme", "metadata": METADATA}
    return event(f"checkout.session.{kind}", object="checkout.session", payment_status=status, **fields | changes)


def refund(cents_in_all, **changes):
    fields = {"payment_intent": "pi_acme", "captured": True, "amount_captured": CENTS, "metadata": METADATA}
    return event("charge.refunded", object="charge", amount_refunded=cents_in_all, **fields | changes)


def dispute(kind="created", status="needs_response", case_type="chargeback", **changes):
    details = {"type": "card", "card": {"case_type": case_type}}
    fields = {"payment_intent": "pi_acme", "metadata": {}, "balance_transactions": []}
    fields["payment_method_details"] = details
    return event(f"charge.dispute.{kind}", object="dispute", status=status, **fields | changes)


def sign(body, secret=SECRET, age=0):
    sent_at = int(time.time()) - age
    signature = hmac.digest(secret.encode(), f"{sent_at}.{body}".encode(), "sha256").hex()
    return f"t={sent_at},v1={'0' * 64},v1={signature},v1={'1' * 64},v0={'2' * 64}"


class StripePayments(Shop):
    def open(self, command=STRIPE_RECEIVER):
        self.write("stripe.secret", SECRET + "\n")
        self.serve_in_november()
        self.start_receiver(command)

    def log(self):
        return (self.folder / "log").read_text()

    def send(self, *events, status=200, account="acme", signer=sign):
        for each in events:
            body = json.dumps(each, indent=2).replace("acme", account)
            got = post(self.receiver, "/", body.encode(), {"Stripe-Signature": signer(body)})
            self.assertEqual(got, status, body + self.log()[-1000:])

    def assert_all_orders(self, events, balance):
        self.open()
        for number, order in enumerate(permutations(events)):
            account = f"customer{number}"
            # The grant of 1 shows that no other grant is touched.
            self.shell(f"tollkeeper credits grant shop.credits account={account} 1 --id {account}")
            for _ in range(2):
                self.send(*order, account=account)
                self.assert_books(SHOW.replace("acme", account), balance=balance + 1)

    def test_all_orders_of_a_payment_two_refunds_and_a_dispute(self):
        self.assert_all_orders([payment(), refund(800), refund(1200), dispute()], 0)

    def test_all_orders_of_a_checkout_its_payment_and_two_refunds(self):
        self.assert_all_orders([checkout(), payment(), refund(800), refund(1200)], 3500)

    def test_stripes_sdk_agrees_on_signatures_fields_and_types_of_events(self):
        sdk = load_sdk(self)
        for each in (payment(), checkout(), refund(1), dispute()):
            body = json.dumps(each)
            subject = sdk.Webhook.construct_event(body, sign(body), SECRET).data.object
            self.assertLessEqual(set(each["data"]["object"]), set(type(subject).__annotations__))
        for kind in re.findall(r"`((?:payment_intent|checkout|charge|refund)\.[\w.]+)`", GUIDE):
            self.assertIn(repr(kind), str(sdk.Event.__annotations__["type"]))

        self.open()
        self.send(payment(), account="Müller", signer=lambda body: sdk.WebhookSignature.generate_signature_header(body, SECRET))
        self.assert_books(SHOW.replace("acme", "Müller"), balance=5000)

    def test_a_checkout_grants_once_it_is_paid_or_free(self):
        self.open()
        self.send(checkout(status="unpaid"), checkout("async_payment_failed", "unpaid"))
        self.shell(SHOW, code=1)
        self.send(checkout("async_payment_succeeded"))
        self.assert_books(balance=5000)

        free = checkout(status="no_payment_required", payment_intent=None)
        self.send(free, free)
        self.assert_books(balance=10000)

    def test_refunds_round_up_and_take_only_what_is_unused(self):
        self.open()
        self.send(refund(CENTS, captured=False, amount_captured=0), payment(), refund(1))
        self.assert_books(revoked=2)
        self.shell(FIRST_JOB)
        for cents in (2000, CENTS):
            self.send(refund(cents))
            self.assert_books(used=4920, revoked=80, balance=0)

    def test_refunds_of_a_checkout_whose_charge_has_no_metadata(self):
        self.open()
        self.send(checkout(), payment(metadata={}), refund(800, metadata={}), refund(1200, metadata={}))
        self.assert_books(balance=3500)
        self.assertNotIn("attention:", self.log())

        self.send(refund(800, metadata={}), checkout(), account="early")
        self.assertRegex(self.log(), "attention: .*pi_early")
        self.send(refund(800, metadata={}), account="early")
        self.assert_books(SHOW.replace("acme", "early"), balance=4000)

    def test_an_inquiry_takes_nothing_and_money_that_returns_is_told(self):
        self.open()
        self.send(payment(), dispute(status="warning_needs_response"), dispute("closed", "warning_closed"))
        self.assert_books(balance=5000)
        self.send(dispute("funds_withdrawn"), dispute("closed", "won"), event("refund.failed", payment_intent="pi_2"))
        self.assert_books(balance=0)
        self.assertRegex(self.log(), "(?s)attention: the dispute of pi_acme.*attention: a refund of pi_2")

    def test_a_dispute_that_a_refund_resolves_revokes_the_grant(self):
        self.open()
        withdrawn = {"payment_method_details": None, "balance_transactions": [{"amount": -CENTS}]}
        for account, resolved, balance in [
            ("blocked", dispute(status="prevented", case_type="block"), 5000),
            ("refunded", dispute(status="prevented", case_type="resolution"), 0),
            ("withdrawn", dispute("closed", "prevented", **withdrawn), 0),
        ]:
            self.send(payment(), resolved, resolved, account=account)
            self.assert_books(SHOW.replace("acme", account), balance=balance)
        self.assertNotIn("attention:", self.log())
        self.send(dispute(status="prevented", payment_method_details=None))
        self.assertIn("attention: the dispute of pi_acme was prevented", self.log())

    def test_metadata_that_looks_like_a_misspelt_order_is_flagged(self):
        self.write("policy.toml", blocks(GUIDE, "toml")[0] + "[api.shop.limit.credits2]\nprepaid = true\n")
        self.open()
        order = {"account": "acme", "credits": "5"}
        misspelt = [{"account": "acme", key: "5"} for key in ("credit", "Credits", "credtis", "credits ", "numCredits")]
        misspelt += [{"num_credits": value} for value in ("5,000", "5 000", "5000.0", "5k", "pack of 500")]
        misspelt += [{"num_credtis": "5"}, {"gift_card_credits": "5"}]
        limits = ["shop.credit", "credits", "Shop.credits", "shop_credits", "shop-credits", "shop:credits", "shop"]
        limits += ["shpo.credits", "Shop.credit", "credits.shop", "shop.credits ", "shop.plan", "other_tokens", ""]
        misspelt += [order | {"credits_limit": limit} for limit in limits]
        others = [{}, {"account": "acme", "plan": "pro"}, {"credit_card_brand": "visa", "created": "5"}]
        others += [order | {"credits_limit": limit} for limit in ("shop.credits2", "other.credits", "store.credits")]
        others += [{"credit_card_last4": "4242", "credit_note": "cn_123"}]
        for metadata in misspelt + others:
            before = self.log().count("attention:")
            self.send(payment(metadata=metadata), checkout(metadata=metadata))
            self.send(event("payment_intent.created", metadata=metadata), checkout(status="unpaid", metadata=metadata))
            self.assertEqual(self.log().count("attention:") - before, 2 * (metadata in misspelt), metadata)
        self.shell(SHOW, code=1)

        self.send(payment(metadata=order | {"expiry": "2099-01-01"}))
        self.assertIn("attention: pi_acme was granted without `expires`, but its metadata has 'expiry'", self.log())
        self.assert_books(balance=5)

    def test_a_misspelt_optional_key_is_flagged(self):
        self.open()
        misspelt = ["credits_expire", "creditsExpireAt", "credits_exipres", "valid_until", "credit_limit", "limit"]
        for key in [*misspelt, "card_expiry", "express_checkout", "experiment", "credits_pack", "seat_limit"]:
            self.send(payment(metadata={"account": "acme", "credits": "5", key: "2099-01-01"}), account=key)
            self.assertEqual(f"attention: pi_{key} was granted without" in self.log(), key in misspelt, key)

    def test_the_orders_of_other_receivers_are_neither_flagged_nor_revoked(self):
        limits = "".join(f'[api.{name}]\nper = ["account"]\nprepaid = true\n' for name in ("shop.limit.b", "shop2.limit.b"))
        self.write("policy.toml", blocks(GUIDE, "toml")[0] + limits)
        self.open(STRIPE_RECEIVER.strip() + " --other-limit shop2.b")
        for limit in ("shop.b", "shop2.b"):
            metadata = METADATA | {"credits_limit": limit}
            self.send(payment(metadata=metadata), refund(800, metadata=metadata))
            self.shell(f"tollkeeper credits grant {limit} account=acme 5000 --id pi_acme")
            self.send(refund(CENTS, metadata=metadata), dispute(metadata=metadata))
            self.assert_books(SHOW.replace("shop.credits", limit), balance=5000)
        self.shell(SHOW, code=1)

        self.crash()
        self.send(payment(metadata=METADATA | {"credits_limit": "shop.b"}), status=503)
        self.assertNotIn("attention:", self.log())

    def test_refunds_and_disputes_revoke_a_grant_by_hand(self):
        self.open()
        mistakes = [METADATA | {"credits_limit": limit} for limit in ("shop.credit", "shop_credits", "other.credits")]
        mistakes += [{"num_credits": "5,000"}, {"credits": "5,000"}, {"credits": "10000"}]
        for number, metadata in enumerate(mistakes):
            for name, last in [("refund", refund(CENTS, metadata=metadata)), ("dispute", dispute(metadata=metadata))]:
                account = f"{name}{number}"
                self.shell(f"tollkeeper credits grant shop.credits account={account} 5000 --id pi_{account}")
                for each, balance in [(refund(800, metadata=metadata), 4000), (last, 0)]:
                    self.send(each, account=account)
                    self.assert_books(SHOW.replace("acme", account), balance=balance)

    def test_a_partial_refund_before_a_grant_by_hand_is_flagged(self):
        self.open()
        early = refund(800, metadata={"num_credits": "5,000"})
        self.send(early)
        self.assertIn("attention: pi_acme has no grant", self.log())
        self.shell("tollkeeper credits grant shop.credits account=acme 5000 --id pi_acme")
        self.send(early)
        self.assert_books(balance=4000)

    def test_a_won_dispute_claims_no_revocation_that_did_not_happen(self):
        self.open()
        self.send(payment(), dispute("closed", "won", "resolution"), account="refunded")
        self.assert_books(SHOW.replace("acme", "refunded"), balance=0)
        self.assertRegex(self.log(), "attention: .*counts as a refund .*5000 of 5000 revoked")
        self.assertNotIn("again", self.log())

        self.send(payment(), dispute("closed", "won"))
        self.assert_books(balance=5000)
        self.assertRegex(self.log(), "attention: .*pi_acme is won; check `credits show`.*if any")

    def test_the_log_names_a_payment_that_gave_nothing(self):
        self.open()
        self.send(payment(metadata=METADATA | {"expires": "2020-01-01"}), account="late")
        self.send(payment(metadata=METADATA | {"expires": "soon"}), account="vague", status=503)
        self.send(payment(metadata={"credits": "1"}), account="nameless", status=400)
        self.assertRegex(self.log(), "(?s)pi_late: attention:.*pi_vague.*pi_nameless")

    def test_an_account_with_an_at_sign_names_no_file(self):
        self.open()
        self.send(payment(), account="@orders.csv")
        self.assert_books(SHOW.replace("acme", "@@orders.csv"), key={"account": "@orders.csv"}, balance=5000)

    def test_another_attribute_in_a_sandbox(self):
        credits = '[api.shop.limit.tokens]\nper = ["customer"]\nprepaid = true\n'
        self.write("policy.toml", blocks(GUIDE, "toml")[0] + credits)
        self.open(STRIPE_RECEIVER.replace("credits --stripe live", "tokens --stripe test --per customer"))
        self.send(payment(metadata={"customer": "ada", "credits": "7"}) | {"livemode": False})
        self.assert_books(SHOW.replace("credits account=acme", "tokens customer=ada"), balance=7)

    def test_wrong_and_foreign_events_grant_nothing(self):
        self.open()
        for signer in (
            lambda body: sign(body, "whsec_another"),
            lambda body: sign(body, age=600),
            lambda body: sign(body + " "),
            lambda body: sign(body).replace("v1", "v0"),
            lambda _: "t=é,v1",
        ):
            self.send(payment(), status=401, signer=signer)

        for value in ("0", "-1", "1.5", "5,000", ""):
            self.send(payment(metadata=METADATA | {"credits": value}), status=400)
        self.send([], payment() | {"livemode": False}, payment() | {"account": "acct_1"}, status=400)
        self.send(payment(metadata={"credits": "1"}), payment(amount_received=1), checkout(mode="setup"), status=400)
        self.send(payment(metadata={}), checkout(metadata=None), event("customer.created"))
        self.send(payment(metadata=METADATA | {"credits_limit": "shop.other"}))
        self.shell(SHOW, code=1)

        self.crash()
        self.send(payment(), refund(1), dispute(), status=503)
