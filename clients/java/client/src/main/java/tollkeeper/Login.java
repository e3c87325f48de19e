package tollkeeper;

import java.util.Objects;

/**
 * The result of a request's login attempt, for its reports. The status cannot show the result,
 * because a login form may redirect after both a correct and a wrong password. Thread-safe.
 *
 * <p>The filters store an instance in the request attribute {@link #ATTRIBUTE}. The Spring Boot
 * starter sets the result for Spring Security. Other login code can set it before it responds.
 */
public final class Login {
  /** The name of the request or exchange attribute. */
  public static final String ATTRIBUTE = "tollkeeper.login";

  private static final int UNAUTHORIZED = 401;

  /** The result of a login attempt. */
  public enum Result {
    /** The report has only the response's status. */
    UNKNOWN,
    /** The report has {@code login_result=success}. */
    SUCCESS,
    /** The report has {@code login_result=failure}, and 401 instead of a status below 400. */
    FAILURE
  }

  private volatile Result result = Result.UNKNOWN;

  Login() {}

  /** Returns the instance that all checks of a request share. */
  static Login attachTo(IncomingRequest request) {
    if (request.attribute(ATTRIBUTE) instanceof Login login) {
      return login;
    }
    Login login = new Login();
    request.setAttribute(ATTRIBUTE, login);
    return login;
  }

  /** Sets the result, which replaces any earlier result. */
  public void setResult(Result result) {
    this.result = Objects.requireNonNull(result, "result");
  }

  /** Returns the values of a report, given those of the check. */
  Values reportValues(Values checked, int status) {
    return switch (result) {
      case UNKNOWN -> checked.withStatus(status);
      case SUCCESS -> checked.with("login_result", "success").withStatus(status);
      case FAILURE ->
          checked.with("login_result", "failure").withStatus(status < 400 ? UNAUTHORIZED : status);
    };
  }
}
